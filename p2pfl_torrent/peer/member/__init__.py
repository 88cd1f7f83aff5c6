"""This peer in one swarm, in trio's thread: its machines, its disk, and its rounds."""
