"""Runs the virtual fleets of a sweep side by side, on this machine or on a Ray cluster."""
