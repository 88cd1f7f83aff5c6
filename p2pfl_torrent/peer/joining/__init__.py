"""Finds a peer's swarm, and gets the weights from which it starts."""
