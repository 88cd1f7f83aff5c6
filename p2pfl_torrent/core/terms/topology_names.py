"""The names of the built-in topologies. It imports nothing, so that ``--help`` can use it."""

BUILT_IN = ("star", "ring", "mesh", "tree", "full", "groups", "custom")
"""Built-in values of ``topology.type``; ``membership.overlay_topology`` builds their graphs."""
