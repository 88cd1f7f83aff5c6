"""What all peers of a swarm must have in common: its settings, and the wire revision."""
