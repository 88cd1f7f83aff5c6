"""Plans the runs of a sweep, and runs virtual fleets side by side, here or on a Ray cluster."""
