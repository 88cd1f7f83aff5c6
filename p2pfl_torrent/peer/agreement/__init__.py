"""``agree``: sites unite names and pool statistics before a model exists. Start at ``call.py``."""
