"""Corrects a site's training for data that differs from the other sites' data."""
