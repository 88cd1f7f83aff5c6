"""The lines that a site prints in its own program, for ``show_progress``."""
