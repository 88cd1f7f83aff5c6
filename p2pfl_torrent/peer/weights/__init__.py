"""Serves and downloads the weights of a round, for peers that join or have fallen behind."""
