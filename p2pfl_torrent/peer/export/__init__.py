"""Writes the model of a state directory and its record to files, and verifies them."""
