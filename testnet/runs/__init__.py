"""What a run leaves behind: its directory, status and summary."""
