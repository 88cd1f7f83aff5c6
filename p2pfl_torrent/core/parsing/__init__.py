"""Turns what users type or pass into names, numbers and quantities."""
