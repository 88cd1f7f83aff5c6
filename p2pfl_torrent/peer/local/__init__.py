"""What the stages of a round need from a real peer: its model, disk, threads and keys."""
