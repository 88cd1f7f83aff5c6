"""Compares several runs: their variants, as tables, CSV files and a page."""
