"""This peer on the network, apart from any swarm: its key, its host, and whom it admits."""
