"""Reads what ``export`` needs of pretrained models and their adapters."""
