"""A round of five members, one of them missing from the sum, gives the bytes of the vectors."""

import json
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl_torrent.core.secure_sums import masks
from tests.core.sum_world import RANGE, SumWorld, hashed

VECTORS = Path(__file__).parents[2] / "vectors" / "secure-sums.json"
ABOUT = (
    "Member i has the Ed25519 seed SHA-256('sign i'). Its n-th random number is "
    "SHA-256('draw i n') modulo the field: key secret, self secret, then the coefficients of each, "
    "highest first. All members mask; member 0 opens the sum of members 0 to 3. The messages are "
    "those between members 0 and 1."
)


def play() -> dict[str, Any]:
    """Run the round, and return what the vectors record of it."""
    world = SumWorld(5)
    world.trained = [
        world.start["w"] + np.array([0.5, -0.25, 1e-3 * i, 99.0 * (-1) ** i]) for i in range(5)
    ]
    world.mask()
    average, lead = world.average(owners=range(4)), world.sums(0)
    opened = lead.opening.opened(0)
    assert average is not None
    assert opened is not None
    dealt = [lead.member.deals[member].chunks[0] for member in range(5)]
    listed = lead.member.round.list_bytes(0, frozenset(range(4)))
    messages = [data.hex() for *ends, data in world.transcript if sorted(ends) == [0, 1]]
    return {
        "about": ABOUT,
        "swarm": world.group.swarm.hex(),
        "round": world.round,
        "base_hash": hashed("base").hex(),
        "range": RANGE,
        "start": world.start["w"].tolist(),
        "trained": [values.tolist() for values in world.trained],
        "weights": world.weights,
        "public_keys": [each.public_key.hex() for each in dealt],
        "commitments": [each.commitment.hex() for each in dealt],
        "words": [world.words(member).tobytes().hex() for member in range(5)],
        "files": [world.files[member][0].hex() for member in range(5)],
        "list": listed.hex(),
        "list_signatures": [world.signature(member, range(4)).hex() for member in range(4)],
        "opened_secrets": {str(m): masks.secret_bytes(s).hex() for m, s in opened.secrets.items()},
        "average": average.slices[0].tolist(),
        "messages": messages,
    }


def test_a_round_gives_the_vectors() -> None:
    assert play() == json.loads(VECTORS.read_text(encoding="utf-8"))
