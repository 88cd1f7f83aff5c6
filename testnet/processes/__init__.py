"""Starts, limits and finds the processes of a run."""
