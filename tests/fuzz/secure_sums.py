"""Decoders of secure sums, used by ``decoders``. What decodes is also handled by a member."""

import functools
import json
from pathlib import Path
from typing import Any

from p2pfl_torrent.core.secure_sums.sum_messages import (
    Deal,
    Ready,
    Shares,
    Signatures,
    decode_sum_request,
    decode_sum_response,
)
from tests.core.sum_world import SumWorld

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "secure-sums.json").read_text("utf-8")
)
MESSAGES = tuple(map(bytes.fromhex, VECTORS["messages"]))
REQUEST_NUMBERS = (1, 3, 4, 6)


@functools.cache
def masked_world() -> SumWorld:
    world = SumWorld(5)
    world.mask()
    return world


def request(data: bytes) -> None:
    masked_world().members[1].machine.answer(0, decode_sum_request(data))


def response(data: bytes) -> None:
    """Member 1 gives this response in place of each one of its kind."""
    forged = decode_sum_response(data)
    if isinstance(forged, Deal | Ready | Signatures | Shares):
        world = SumWorld(3)
        world.forge[1] = lambda true: forged if type(true) is type(forged) else true
        world.mask()
        world.average()


def masked_file(data: bytes) -> None:
    world = SumWorld(5)
    world.mask()
    world.files[1] = [data]
    world.average()


DECODERS = {
    "sum_request": (request, tuple(data for data in MESSAGES if data[1] in REQUEST_NUMBERS)),
    "sum_response": (response, tuple(data for data in MESSAGES if data[1] not in (1, 4, 6))),
    "masked_file": (masked_file, (bytes.fromhex(VECTORS["files"][1]),)),
}
