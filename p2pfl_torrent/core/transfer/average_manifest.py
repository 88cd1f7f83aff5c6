"""The manifest of averages: some chunks that a member has computed from updates, signed by it.

It is announced, requested and stored like the manifest of an update, and its chunks are transferred
in the same way. docs/specs/reduce.md defines the encoding.
"""

import hashlib
from collections.abc import Mapping
from typing import Annotated, NamedTuple

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH, shallowest_depth
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import (
    ALL_EXACT,
    HASH_BYTES,
    SIGNING_CONTEXT,
    ChunkEntry,
    Depths,
    EncodedManifest,
    Hash,
    Level,
    Manifest,
    ManifestHeader,
    SignedHeader,
    SparseEntries,
    block_hashes,
    decode_canonical,
    decode_manifest,
    max_wire_bytes,
    split_manifest,
)

MAX_SOURCES = 1024  # updates in one manifest: one of each member
MIN_WEIGHT = 2.0**-32  # of a group; far below that of any chunk of an update


class AverageHeader(ManifestHeader, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The header of a manifest of averages.

    Its ``num_samples`` is 1; with secure sums, the largest weight of one of its sums.
    """

    version: Annotated[int, msgspec.Meta(ge=Level.GROUP.value, le=Level.TOTAL.value)]


class _Row(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The average of one chunk.

    Attributes:
        counted: one bit for each of the table's updates.
        size: of the file if it has layers or zstd has packed it; otherwise 0, which is not encoded.
        depths: with layers, one byte for each counted update; otherwise not encoded.
        file_depth: of the average's own file. If it is the ``shallowest_depth`` of ``depths``, it
            is 0, which is not encoded.
    """

    chunk: Annotated[int, msgspec.Meta(ge=0)]
    blocks: bytes
    counted: bytes
    size: Annotated[int, msgspec.Meta(ge=0)] = 0
    depths: bytes = b""
    file_depth: Annotated[int, msgspec.Meta(ge=0, le=EXACT)] = 0

    def encoded_fields(self) -> tuple[object, ...]:
        """Return the fields without the last ones that have their default."""
        count = 6 if self.file_depth else 5 if self.depths else 4 if self.size else 3
        return msgspec.structs.astuple(self)[:count]


class _Table(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    updates: Annotated[tuple[Hash, ...], msgspec.Meta(max_length=MAX_SOURCES)]
    rows: Annotated[tuple[_Row, ...], msgspec.Meta(min_length=1)]

    def encode(self) -> bytes:
        """Return the canonical encoding."""
        updates, rows, *weights = msgspec.structs.astuple(self)
        return msgspec.msgpack.encode([updates, [row.encoded_fields() for row in rows], *weights])


class _CopyTable(_Table, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The table of a delegate's copies, with the group's weight for each row."""

    weights: tuple[float, ...]


class AveragedChunk(NamedTuple):
    """The file of a chunk's average, and the updates that it was computed from.

    Attributes:
        weight: of these updates together; only a delegate's copy and a secure sum have it.
        depths: with which they have counted.
        file_depth: of the file, if any of them is not exact.
        blocks: the ``block_hashes`` of the file, if they are known already.
    """

    file: bytes | memoryview
    sources: tuple[UpdateId, ...]
    weight: float = 0.0
    depths: Depths = ALL_EXACT
    file_depth: int = EXACT
    blocks: bytes = b""


_header_decoder = msgspec.msgpack.Decoder(prepared(AverageHeader))
_table_decoder = msgspec.msgpack.Decoder(prepared(_Table))
_copy_table_decoder = msgspec.msgpack.Decoder(prepared(_CopyTable))


def layout_at(layout: Layout, level: Level) -> Layout:
    """Return the layout of the files at a level. With groups, only totals are rounded."""
    if level is Level.UPDATE:
        return layout
    return layout.means if layout.has_groups and level is not Level.TOTAL else layout.averages


def max_average_bytes(layout: Layout) -> int:
    """Upper bound on the size of an encoded manifest of averages."""
    row = MAX_SOURCES // 8 + MAX_SOURCES * _depth_bytes(layout)
    sources = MAX_SOURCES * (HASH_BYTES + 2) + len(layout.chunks) * row
    return max(max_wire_bytes(layout), max_wire_bytes(layout.means)) + sources


def make_average_manifest(
    averages: Mapping[int, AveragedChunk],
    *,
    layout: Layout,
    swarm: bytes,
    round: int,
    signer: PeerId,
    base_hash: bytes,
    sign: Sign,
    level: Level = Level.GROUP,
) -> Manifest:
    """Create and sign the manifest of one or more averages, given by chunk."""
    updates = sorted({update for average in averages.values() for update in average.sources})
    index = {update: place for place, update in enumerate(updates)}
    compression = layout.averages.compression
    rows = tuple(
        _Row(
            chunk,
            blocks or block_hashes(file, layout.block_size),
            Bitfield.from_indices(len(updates), map(index.__getitem__, sources)).to_bytes(),
            len(file) if _has_sizes(layout) else 0,
            bytes(depths.get(u, EXACT) for u in sorted(sources)) * _depth_bytes(layout),
            depth if depths and depth != shallowest_depth(depths.values()) else 0,
        )
        for chunk, (file, sources, _, depths, depth, blocks) in sorted(averages.items())
    )
    table = _Table(tuple(updates), rows)
    if level is Level.COPY:
        table = _CopyTable(table.updates, rows, tuple(averages[row.chunk].weight for row in rows))
    encoded = table.encode()
    size = sum(len(average.file) for average in averages.values())
    table_hash = hashlib.sha256(encoded).digest()
    weight = 1 if level is Level.COPY else max(1, *(int(a.weight) for a in averages.values()))
    header = AverageHeader(
        level.value, swarm, round, signer, base_hash, weight, size, table_hash, compression.name
    )
    raw = header.encode()
    signed = SignedHeader(header, raw, sign(SIGNING_CONTEXT + raw))
    wire = msgspec.msgpack.encode(EncodedManifest(raw, signed.signature, encoded))
    return _to_manifest(signed, table, layout, wire)


def decode_update_or_average(
    data: bytes, *, layout: Layout, swarm: bytes, verify: Verify, max_num_samples: int
) -> Manifest:
    """Decode the manifest of an update or of averages, as ``decode_manifest`` does."""
    if len(data) > max_average_bytes(layout):
        raise RemoteProtocolError(f"manifest of {len(data)} bytes")
    wire = split_manifest(data)
    if wire.header[1:2] == bytes([Level.UPDATE]):  # the first field, after the array's length
        return decode_manifest(
            data, layout=layout, swarm=swarm, verify=verify, max_num_samples=max_num_samples
        )
    header = decode_canonical(_header_decoder, wire.header, "header", AverageHeader.encode)
    if header.swarm != swarm:
        raise RemoteProtocolError("averages of another swarm")
    if header.is_change:
        raise RemoteProtocolError("averages that claim to be an owner's change")
    if header.compression != layout.averages.compression.name:
        raise RemoteProtocolError(f"averages compressed by {header.compression}")
    if not verify(PeerId(header.owner), SIGNING_CONTEXT + wire.header, wire.signature):
        raise RemoteProtocolError(f"averages not signed by {header.owner}")
    if hashlib.sha256(wire.table).digest() != header.table_hash:
        raise RemoteProtocolError("table of averages is not the one that was signed")
    if header.version == Level.COPY:
        table: _Table = _decode_copies(wire.table, max_num_samples)
    else:
        table = decode_canonical(_table_decoder, wire.table, "table of averages", _Table.encode)
    return _to_manifest(SignedHeader(header, wire.header, wire.signature), table, layout, data)


def _decode_copies(data: bytes, max_num_samples: int) -> _CopyTable:
    table = decode_canonical(_copy_table_decoder, data, "table of copies", _Table.encode)
    most = 2.0 * max_num_samples * len(table.updates)  # importance can double a weight
    is_valid = all(MIN_WEIGHT <= weight <= most for weight in table.weights)
    if not is_valid or len(table.weights) != len(table.rows):
        raise RemoteProtocolError("copies without weights, or with impossible ones")
    return table


def _to_manifest(signed: SignedHeader, table: _Table, layout: Layout, wire: bytes) -> Manifest:
    """Check a table against the layout. Chunks that it lacks get entries of size 0."""
    chunks = [row.chunk for row in table.rows]
    if chunks != sorted(set(chunks)) or chunks[-1] >= len(layout.chunks):
        raise RemoteProtocolError("averages of chunks that are unknown, or not in order")
    if list(table.updates) != sorted(set(table.updates)):
        raise RemoteProtocolError("averages of updates that are not in order")
    entries = {}
    level = Level(signed.header.version)
    sources = {}
    depths = {}
    file_depths = {}
    for row in table.rows:
        chunk = layout.chunks[row.chunk]
        size = _file_size(layout_at(layout, level), row)
        if len(row.blocks) != HASH_BYTES * layout.count_blocks(size):
            raise RemoteProtocolError(f"average {row.chunk} has a wrong number of block hashes")
        entries[row.chunk] = ChunkEntry(chunk.slices, size, 0, row.blocks)
        counted = Bitfield.from_bytes(row.counted, len(table.updates))
        sources[row.chunk] = tuple(UpdateId(table.updates[place]) for place in counted)
        depths[row.chunk] = _depths(layout, row, sources[row.chunk], level)
        file_depths[row.chunk] = _file_depth(layout, row, depths[row.chunk])
    if sum(entry.size for entry in entries.values()) != signed.header.payload_bytes:
        raise RemoteProtocolError("payload_bytes is not the sum of the averages")
    weights = dict(zip(chunks, table.weights, strict=True)) if isinstance(table, _CopyTable) else {}
    sparse = SparseEntries(layout.num_files, entries)
    return Manifest(signed, sparse, wire, sources, weights, depths, file_depths)


def _depths(layout: Layout, row: _Row, sources: tuple[UpdateId, ...], level: Level) -> Depths:
    most = max(layout.num_layers, MIN_AVERAGE_DEPTH if level is Level.TOTAL else 0)
    pairs = zip(sources, row.depths, strict=False)
    depths = {update: depth for update, depth in pairs if depth != EXACT}
    has_all = len(row.depths) == len(sources) * _depth_bytes(layout)
    if not has_all or not all(1 <= depth <= most for depth in depths.values()):
        raise RemoteProtocolError(f"average {row.chunk} has impossible depths")
    return depths


def _file_depth(layout: Layout, row: _Row, depths: Depths) -> int:
    if not row.file_depth:
        return shallowest_depth(depths.values())
    possible = MIN_AVERAGE_DEPTH, *range(MIN_AVERAGE_DEPTH, layout.num_layers + 1), EXACT
    if not depths or row.file_depth not in possible:
        raise RemoteProtocolError(f"average {row.chunk} has an impossible depth")
    return row.file_depth


def _depth_bytes(layout: Layout) -> int:
    """Return the bytes in which a row has the depth of one update."""
    return 1 if layout.compression.is_layered else 0


def _has_sizes(layout: Layout) -> bool:
    """Whether the size of an average's file depends on its values."""
    return _depth_bytes(layout) > 0 or layout.compression.zstd_level > 0


def _file_size(layout: Layout, row: _Row) -> int:
    least, most = layout.file_bounds(row.chunk) if _has_sizes(layout) else (0, 0)
    if not least <= row.size <= most:
        raise RemoteProtocolError(f"average {row.chunk} claims {row.size} bytes")
    return row.size or layout.chunk_format(row.chunk).size
