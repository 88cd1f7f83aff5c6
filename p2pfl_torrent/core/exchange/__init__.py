"""Decides what a peer exchanges in a round, and when the round ends."""
