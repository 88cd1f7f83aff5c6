"""Names the tensors that a site keeps for its next round, and never sends.

Inside a peer they are passed in the same dictionary as the weights: ``name:own`` is this site's
counterpart of the swarm's tensor ``name``.
"""

from p2pfl_torrent.core.model.tensors import Array, Arrays

OWN_SUFFIX = ":own"


def as_own(arrays: Arrays) -> dict[str, Array]:
    """Return the arrays under the names of a site's own tensors."""
    return {name + OWN_SUFFIX: array for name, array in arrays.items()}


def own_part(arrays: Arrays) -> dict[str, Array]:
    """Return a site's own tensors among these arrays, without the suffix in their names."""
    names = (name for name in arrays if name.endswith(OWN_SUFFIX))
    return {name.removesuffix(OWN_SUFFIX): arrays[name] for name in names}
