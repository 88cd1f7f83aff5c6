"""Turns the state of a running peer into events, warnings and statistics, and passes them on."""
