"""Keeps a member connected to its neighbours, and serves the swarm's protocols."""
