"""Several connections to one peer, for long paths: see docs/specs/parallel-connections.md."""
