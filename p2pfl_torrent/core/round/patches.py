"""A patch is the averages of one round in a file. It turns the round's start into its result.

With layers or another codec, it is far smaller than the model. So a peer that is some rounds behind
downloads their patches instead of the latest checkpoint (docs/specs/pieces.md).
"""

import struct
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from blake3 import blake3

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import FEDAVG
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.context import File
from p2pfl_torrent.core.round.plan import Plan

MAX_PATCHES = 64  # that a peer keeps, and that one response lists
HEADER = struct.Struct("!8s32s32s")  # _MAGIC, the hash of the start, the hash of the result
_MAGIC = b"patch 1\n"
_SIZE = struct.Struct("!Q")  # precedes the average of each chunk
_ROUND_BYTES = 8  # at the end, in a swarm with thresholds


class Patch(NamedTuple):
    """The hashes of the weights before and after a patch, and the size of its file."""

    start: bytes
    result: bytes
    size: int

    @property
    def file_id(self) -> bytes:
        """The id by which other peers request the file."""
        return blake3(_MAGIC + self.start + self.result).digest()


def encode_patch(
    start: bytes, result: bytes, averages: Iterable[File], round: int | None = None
) -> list[File]:
    """Return the parts of a patch's file, given each chunk's average, which may be empty.

    Args:
        round: of the averages, if the swarm has thresholds.
    """
    parts: list[File] = [HEADER.pack(_MAGIC, start, result)]
    for file in averages:
        parts += _SIZE.pack(len(file)), file
    return parts if round is None else [*parts, round.to_bytes(_ROUND_BYTES, "big")]


def read_header(header: bytes, size: int) -> Patch | None:
    """Describe the file that has this size and these first bytes; None if it is no patch."""
    if len(header) != HEADER.size:
        return None
    magic, start, result = HEADER.unpack(header)
    return Patch(start, result, size) if magic == _MAGIC else None


def decode_patch(file: File, num_chunks: int) -> list[File]:
    """Return each chunk's average; RemoteProtocolError if the patch is malformed."""
    averages: list[File] = []
    offset = HEADER.size
    for _ in range(num_chunks):
        if offset + _SIZE.size > len(file):
            raise RemoteProtocolError("a patch ends early")
        (size,) = _SIZE.unpack_from(file, offset)
        offset += _SIZE.size + size
        averages.append(file[offset - size : offset])
    if offset != len(file):
        raise RemoteProtocolError(f"a patch has {len(file)} bytes instead of {offset}")
    return averages


def apply_patch(plan: Plan, file: File, start: Arrays, write: SliceWriter) -> None:
    """Merge a patch as the members merged its round. The caller must check the result's hash.

    Raises:
        RemoteProtocolError: the patch is malformed.
    """
    round = 0
    if plan.layout.has_thresholds:
        round = int.from_bytes(file[-_ROUND_BYTES:], "big")
        file = file[:-_ROUND_BYTES]
    averages = decode_patch(file, len(plan.layout.chunks))
    source = PeerId(""), UpdateId(_MAGIC), 1.0
    sources = {chunk: [source] for chunk, average in enumerate(averages) if len(average)}
    rule = replace(FEDAVG, optimizer=plan.aggregator.optimizer)
    merge = AggregationPlan(plan.layout, sources, rule, has_averages=True, round=round).merge
    # The copy aligns the values, which lie at any offset in the patch.
    merge(lambda _, chunk: bytes(averages[chunk]), start, write, lambda _: start)


def find_chain(patches: Iterable[Patch], start: bytes, result: bytes) -> list[Patch]:
    """Return the patches that lead from one model to another, in order; empty if one is missing."""
    by_start = {patch.start: patch for patch in patches}
    chain: list[Patch] = []
    while start != result:
        if start not in by_start:
            return []
        chain.append(by_start.pop(start))
        start = chain[-1].result
    return chain
