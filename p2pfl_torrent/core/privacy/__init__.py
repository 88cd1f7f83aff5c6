"""Differential privacy: updates are clipped and get noise, and the privacy loss is counted."""
