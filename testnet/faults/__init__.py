"""Reads, checks and applies the faults of a fleet."""
