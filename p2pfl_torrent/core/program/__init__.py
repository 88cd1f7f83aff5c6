"""Fits rounds to the user's program: which steps end a round, and where a restart continues."""
