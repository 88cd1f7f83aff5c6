"""One module for each command of ``p2pfl-torrent``."""
