"""Reads a fleet's file, and plans its run on this machine."""
