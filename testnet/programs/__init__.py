"""What the peers of a fleet run: a program or a recipe, with its settings, keys and data."""
