"""Draws a run in a terminal: the live view, a site's status line, and the tables at the end."""
