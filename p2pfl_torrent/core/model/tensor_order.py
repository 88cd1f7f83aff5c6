"""Orders a model's tensors as the swarm's founder does.

All peers cut and hash a model in the founder's order, but their programs may register the same
modules in another one. A peer knows the founder's order of the first tensors only, which the
swarm's settings list. It assumes that modules with the same parts have the same order everywhere.
"""

import math
from collections.abc import Iterable, Sequence

import msgspec

from p2pfl_torrent.core.model.chunking_by_architecture import Architecture, TensorGroup, TensorRef
from p2pfl_torrent.core.model.tensors import ModelSpec

_LEADING_KINDS = ("position", "embedding")  # groups of these kinds come first


def infer_order(names: Sequence[str], first_names: Iterable[str]) -> list[str]:
    """Return all names in the founder's order, of which only the first ones are known.

    A module that is not among these gets the order of one with the same parts. Without such a
    module, the order of ``names`` is kept.
    """
    own_modules, founder_modules = _parts(names), _parts(first_names)
    order_by_parts = {
        frozenset(parts): parts
        for path, parts in founder_modules.items()
        if parts.keys() == own_modules.get(path, {}).keys()
    }
    order: list[str] = []

    def visit(path: str) -> None:
        parts = own_modules.get(path)
        if parts is None:
            order.append(path.removesuffix("."))
            return
        similar = order_by_parts.get(frozenset(parts), parts)
        for part in {**founder_modules.get(path, {}), **similar}:
            visit(f"{path}{part}.")

    visit("")
    return order


def _parts(names: Iterable[str]) -> dict[str, dict[str, None]]:
    """Return the parts of each module by the module's path, in the order of the names."""
    found: dict[str, dict[str, None]] = {}
    for name in names:
        path = ""
        for part in name.split("."):
            found.setdefault(path, {})[part] = None
            path = f"{path}{part}."
    return found


def reorder_spec(spec: ModelSpec, order: Sequence[str]) -> ModelSpec:
    """Return the spec with its tensors in this order of names."""
    positions = {name: position for position, name in enumerate(order)}
    return msgspec.structs.replace(
        spec,
        tensors=tuple(sorted(spec.tensors, key=lambda tensor: positions[tensor.name])),
        aliases=tuple(
            sorted(spec.aliases, key=lambda pair: (positions[pair[1]], positions[pair[0]]))
        ),
    )


def reorder_architecture(architecture: Architecture, order: Sequence[str]) -> Architecture:
    """Return the architecture with its groups and their tensors in this order of names."""
    positions = {name: position for position, name in enumerate(order)}

    def first_position(member: TensorRef | TensorGroup) -> float:
        if isinstance(member, TensorRef):
            return positions.get(member.name, math.inf)
        return min(map(first_position, member.members), default=math.inf)

    def sorted_group(group: TensorGroup) -> TensorGroup:
        members = (
            sorted_group(each) if isinstance(each, TensorGroup) else each for each in group.members
        )
        return TensorGroup(group.kind, tuple(sorted(members, key=first_position)), group.heads)

    groups = map(sorted_group, architecture.groups)
    leading = {kind: position - len(_LEADING_KINDS) for position, kind in enumerate(_LEADING_KINDS)}
    ordered_groups = sorted(
        groups, key=lambda group: leading.get(group.kind, first_position(group))
    )
    return Architecture(architecture.family, tuple(ordered_groups))
