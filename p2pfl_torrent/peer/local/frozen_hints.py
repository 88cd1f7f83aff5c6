"""Lists checksums of frozen tensors for the genesis, so that a refusal can name one."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping

from p2pfl_torrent.core.meanings import FROZEN_HINT

# A genesis has no room for all tensors of a large model. New layers and resized embeddings are
# mostly among the first or last names, so these are listed singly, and the others in groups.
AT_EACH_END = 16
MAX_GROUPS = 16
MAX_NAME = 80  # characters
DIGITS = 8


def frozen_hints(checksums: Mapping[str, str]) -> dict[str, str]:
    """Return entries for ``ModelSpec.compared``, given the checksums of tensors by name."""
    names = sorted(checksums)
    middle = names[AT_EACH_END:-AT_EACH_END]
    size = max(1, math.ceil(len(middle) / MAX_GROUPS))
    groups = [[name] for name in sorted(set(names) - set(middle))]
    groups += [middle[begin : begin + size] for begin in range(0, len(middle), size)]
    hints = {}
    for group in groups:
        digest = hashlib.sha256(" ".join(checksums[name] for name in group).encode())
        hints[FROZEN_HINT + _describe(group)] = digest.hexdigest()[:DIGITS]
    return hints


def _describe(group: list[str]) -> str:
    first = repr(group[0][-MAX_NAME:])
    return first if len(group) == 1 else f"{first} or the next {len(group) - 1} by name"
