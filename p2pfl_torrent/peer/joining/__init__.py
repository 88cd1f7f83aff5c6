"""Finds a peer's swarm, and decides on which terms and from whose weights it starts."""
