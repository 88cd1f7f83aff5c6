"""Draws a run as one HTML page with findings, plots and tables."""
