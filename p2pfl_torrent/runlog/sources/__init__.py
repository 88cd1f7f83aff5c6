"""What a peer reports: logs, metrics, statistics and warnings."""
