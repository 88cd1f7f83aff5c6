"""The manifest of an update: the list of its chunks and their hashes, signed by its owner.

A manifest is a small signed header and a chunk table. The header contains the hash of the table,
so other peers can forward both but not change them. The header alone proves the owner's round, base
model and sample count; the table is needed to download chunks. docs/specs/manifest.md defines the
encoding.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from itertools import cycle
from types import MappingProxyType
from typing import Annotated, NamedTuple, Protocol, overload

import msgspec
from blake3 import blake3

from p2pfl_torrent.core.decoding import MALFORMED, decode_remote, prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.chunking import Layout, TensorSlice
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import MAX_PEER_ID, PeerId, Sign, Verify

VERSION = 2
HASH_BYTES = 32
MAX_ROUND = (1 << 32) - 1  # highest number of a round
MAX_HEADER_BYTES = 512  # a header has about 220
MAX_COMPRESSION = 64  # the longest name has some 30 characters
MAX_SIGNATURE_BYTES = 512  # Ed25519 needs 64, RSA-4096 would need 512
SIGNING_CONTEXT = b"p2pfl-torrent manifest v2\x00"

Depths = Mapping[UpdateId, int]
"""The depths with which updates count in the average of a chunk; those left out are exact."""

ALL_EXACT: Depths = MappingProxyType({})

Hash = Annotated[bytes, msgspec.Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]

_Files = tuple[tuple[int, bytes], ...]
"""The size of each file of an update, and the hashes of its blocks."""


class Level(IntEnum):
    """What the chunks of a manifest are. The value is the version in its header.

    UPDATE: a member's trained weights.
    GROUP: averages of the updates of one group; of all updates, if the swarm has no groups.
    COPY: a delegate's copies of its group's averages, for the other groups.
    TOTAL: averages of the copies of all groups.
    """

    UPDATE = VERSION
    GROUP = 3
    COPY = 4
    TOTAL = 5


class ManifestHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The part of a manifest that its owner signs.

    Attributes:
        swarm: hash of the genesis.
        round: the round in which the update was trained, from 1.
        base_hash: ``model_hash`` of the model from which training started, which is the owner's
            aggregate of the previous round.
        num_samples: number of training samples, the weight of the update in the average.
        payload_bytes: size of all chunk files together.
        table_hash: SHA-256 of the encoded chunk table.
        compression: ``Compression.name`` of the chunk files.
        is_change: whether the files hold the owner's change in place of its weights, although the
            compression does not ask for that. Only stored updates have it: see ``chunk_values``.
    """

    version: Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]
    swarm: Hash
    round: Annotated[int, msgspec.Meta(ge=1, le=MAX_ROUND)]
    owner: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_PEER_ID)]
    base_hash: Hash
    num_samples: Annotated[int, msgspec.Meta(ge=1, le=(1 << 53))]
    payload_bytes: Annotated[int, msgspec.Meta(ge=1)]
    table_hash: Hash
    compression: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_COMPRESSION)] = "none"
    is_change: bool = False

    def encode(self) -> bytes:
        """The bytes to sign. Default values at the end are left out."""
        values = msgspec.structs.astuple(self)
        if self.is_change:
            return msgspec.msgpack.encode(values)
        values = values[:-1]
        return msgspec.msgpack.encode(values[:-1] if self.compression == "none" else values)


class ChunkEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One chunk of an update.

    Attributes:
        slices: the tensor slices in the chunk; must match the swarm's layout.
        size: bytes of the chunk's safetensors file.
        rank: importance within the update, from 0 (least important) to the number of chunks - 1;
            every chunk has another rank.
        blocks: the concatenated BLAKE3 hashes of the chunk's blocks.
    """

    slices: tuple[TensorSlice, ...]
    size: Annotated[int, msgspec.Meta(ge=1)]
    rank: Annotated[int, msgspec.Meta(ge=0)]
    blocks: bytes

    def block_hash(self, block: int) -> bytes:
        """BLAKE3 hash of one block."""
        return self.blocks[block * HASH_BYTES : (block + 1) * HASH_BYTES]

    @property
    def num_blocks(self) -> int:
        """Number of blocks."""
        return len(self.blocks) // HASH_BYTES


NO_FILE = ChunkEntry((), 0, 0, b"")


@dataclass(frozen=True, slots=True)
class SparseEntries(Sequence[ChunkEntry]):
    """Entries of which only a few have a file.

    The manifests of a round's averages grow in number with the chunks. If each took memory for all
    chunks, a round's memory would grow with the square of the model.
    """

    length: int
    files: Mapping[int, ChunkEntry] = field(hash=False)

    def __len__(self) -> int:
        return self.length

    @overload
    def __getitem__(self, index: int) -> ChunkEntry: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[ChunkEntry]: ...

    def __getitem__(self, index: int | slice) -> ChunkEntry | Sequence[ChunkEntry]:
        if isinstance(index, slice):
            return [self.files.get(each, NO_FILE) for each in range(self.length)[index]]
        return self.files.get(range(self.length)[index], NO_FILE)


class OwnerNeeds(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What leads must know of an owner to choose the depths of its update and of the averages.

    Attributes:
        is_jump: whether its change is far larger than its recent ones.
        downlink: the bytes per second with which it received the last averages; 0 if they arrived
            too quickly to measure that.
    """

    is_jump: bool
    downlink: Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]


NO_NEEDS = OwnerNeeds(is_jump=False, downlink=0)


class _Table(Protocol):
    """The part of an update's manifest that lists its files."""

    def encode(self) -> bytes:
        """Return the canonical encoding."""
        ...

    def manifest(self, signed: SignedHeader, wire: bytes) -> Manifest:
        """Return the manifest with this table."""
        ...


class _ChunkTable(NamedTuple):
    """The table of an update that has one file for each chunk."""

    entries: tuple[ChunkEntry, ...]

    @classmethod
    def create(
        cls, layout: Layout, ranks: Sequence[int], files: _Files, needs: OwnerNeeds
    ) -> _Table:
        rows = zip(layout.chunks, ranks, files, strict=True)
        return cls(
            tuple(ChunkEntry(k.slices, size, rank, blocks) for k, rank, (size, blocks) in rows)
        )

    @classmethod
    def decode(cls, data: bytes, layout: Layout) -> _Table:
        entries = decode_canonical(_table_decoder, data, "chunk table")
        _check_chunks(entries, layout)
        return cls(entries)

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self.entries)

    def manifest(self, signed: SignedHeader, wire: bytes) -> Manifest:
        return Manifest(signed, self.entries, wire)


class _LayerTable(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The table of an update whose layers are files: ranks by chunk, sizes and blocks by file."""

    ranks: Annotated[tuple[int, ...], msgspec.Meta(min_length=1)]
    files: _Files
    needs: OwnerNeeds = NO_NEEDS

    @classmethod
    def create(
        cls, layout: Layout, ranks: Sequence[int], files: _Files, needs: OwnerNeeds
    ) -> _Table:
        return cls(tuple(ranks), files, needs)

    @classmethod
    def decode(cls, data: bytes, layout: Layout) -> _Table:
        table = decode_canonical(_layer_table_decoder, data, "table of layers", _LayerTable.encode)
        _check_layers(table, layout)
        return table

    def encode(self) -> bytes:
        values = msgspec.structs.astuple(self)
        return msgspec.msgpack.encode(values[:-1] if self.needs == NO_NEEDS else values)

    def manifest(self, signed: SignedHeader, wire: bytes) -> Manifest:
        """Earlier layers get the higher priority, and in each layer the more important chunks."""
        pairs = zip(self.files, cycle(self.ranks))
        entries = tuple(ChunkEntry((), size, rank, blocks) for (size, blocks), rank in pairs)
        firsts = range(len(entries) - len(self.ranks), -1, -len(self.ranks))
        order = [(first + rank) / len(entries) for first in firsts for rank in self.ranks]
        layers = len(firsts) - 1
        return Manifest(
            signed, entries, wire, needs=self.needs, priorities=order, num_layers=layers
        )


def _table_type(layout: Layout) -> type[_ChunkTable | _LayerTable]:
    return _LayerTable if layout.num_layers else _ChunkTable


class EncodedManifest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The three parts of a manifest on the wire."""

    header: Annotated[bytes, msgspec.Meta(max_length=MAX_HEADER_BYTES)]
    signature: Annotated[bytes, msgspec.Meta(max_length=MAX_SIGNATURE_BYTES)]
    table: bytes


@dataclass(frozen=True)
class SignedHeader:
    """A header with its owner's signature."""

    header: ManifestHeader
    raw: bytes
    signature: bytes

    @cached_property
    def update(self) -> UpdateId:
        """Id of the update."""
        return UpdateId(hashlib.sha256(self.raw).digest())

    @cached_property
    def owner(self) -> PeerId:
        """The peer that trained and signed the update."""
        return PeerId(self.header.owner)

    @cached_property
    def round(self) -> int:
        """The round in which the update was trained."""
        return self.header.round


@dataclass(frozen=True)
class Manifest:
    """A verified manifest: a signed header and its chunk table.

    Attributes:
        wire: the encoded manifest, kept so that it is encoded once for all peers.
        sources: empty for an update. In a manifest of averages (``average_manifest``), for each
            chunk that it has, the updates that the average was computed from.
        weights: in a manifest of copies, for each chunk, the sum of the weights of these updates.
        depths: in a manifest of averages, for each chunk, the depth with which each of these
            updates has counted. Those with their exact values are left out.
        file_depths: in a manifest of averages, for each chunk, the depth of the average's own file.
        needs: in an update whose layers are files of their own, those of its owner.
        priorities: from 0 to 1 for each file, if the files must be fetched in a fixed order.
        num_layers: in an update whose layers are files of their own, ``Layout.num_layers``. Its
            entries are then the first layers of all chunks, the second ones, and so on, and at last
            the exact files. An entry has the size 0 if its layer is in a later file, or is not
            offered.
    """

    signed: SignedHeader
    entries: Sequence[ChunkEntry]
    wire: bytes
    sources: Mapping[int, tuple[UpdateId, ...]] = field(default_factory=dict, compare=False)
    weights: Mapping[int, float] = field(default_factory=dict, compare=False)
    depths: Mapping[int, Depths] = field(default_factory=dict, compare=False)
    file_depths: Mapping[int, int] = field(default_factory=dict, compare=False)
    needs: OwnerNeeds = NO_NEEDS
    priorities: Sequence[float] = field(default=(), compare=False)
    num_layers: int = 0

    @cached_property
    def update(self) -> UpdateId:
        """Id of the update."""
        return self.signed.update

    @cached_property
    def owner(self) -> PeerId:
        """The peer that trained and signed the update."""
        return self.signed.owner

    @cached_property
    def round(self) -> int:
        """The round in which the update was trained."""
        return self.signed.round

    @cached_property
    def header(self) -> ManifestHeader:
        """The header without its signature."""
        return self.signed.header

    @cached_property
    def ranks(self) -> tuple[int, ...]:
        """The importance rank of each chunk; 0 is the least important."""
        return tuple([entry.rank for entry in self.entries[: self._layer_length]])

    @property
    def listed_files(self) -> Collection[int]:
        """The indices of the entries that may have a file, in order."""
        return self.sources.keys() or range(len(self.entries))

    @cached_property
    def _layer_length(self) -> int:
        return len(self.entries) // (self.num_layers + 1)

    def files(self, chunk: int, depth: int = EXACT) -> Sequence[int]:
        """The indices of the entries that hold a chunk to a depth.

        If that depth is not offered, the last of them has the size 0.
        """
        step, end = self._layer_length, len(self.entries)
        if depth == EXACT:
            return (end - step + chunk,)
        if (chunk, depth) not in self._files:
            *earlier, last = range(chunk, min(depth * step, end), step)
            self._files[chunk, depth] = *[k for k in earlier if self.entries[k].size], last
        return self._files[chunk, depth]

    @cached_property
    def _files(self) -> dict[tuple[int, int], Sequence[int]]:
        return {}

    def deepest_layer(self, chunk: int) -> int:
        """The depth of a chunk's last layer; exact if it has no layers."""
        return max([each for each in self.offered_depths(chunk) if each != EXACT], default=EXACT)

    def chunk_of(self, file: int) -> int:
        """The chunk to which an entry belongs."""
        return file % self._layer_length

    def offered_depths(self, chunk: int) -> Sequence[int]:
        """The depths to which a chunk can be read, in the mode ``reduce``; the least first."""
        if chunk not in self._offered:
            depths = *range(1, self.num_layers + 1), self.file_depths.get(chunk, EXACT)
            pairs = zip(depths, self.entries[chunk :: self._layer_length], strict=True)
            self._offered[chunk] = tuple([depth for depth, entry in pairs if entry.size])
        return self._offered[chunk]

    @cached_property
    def _offered(self) -> dict[int, Sequence[int]]:
        return {}

    @cached_property
    def level(self) -> Level:
        """What the chunks are."""
        return Level(self.header.version)

    @cached_property
    def has_averages(self) -> bool:
        """Whether this is a manifest of averages, not of an update."""
        return bool(self.sources)

    def encode(self) -> bytes:
        """The encoding on the wire: header, signature and table."""
        return self.wire

    def block_range(self, chunk: int, block: int, count: int, block_size: int) -> tuple[int, int]:
        """Offset and size in bytes of ``count`` blocks within a chunk's file."""
        offset = block * block_size
        return offset, min(count * block_size, self.entries[chunk].size - offset)


def max_wire_bytes(layout: Layout) -> int:
    """Upper bound on the size of an encoded manifest, with every chunk at its largest."""
    return 2048 + HASH_BYTES * layout.max_blocks + 24 * layout.num_slices + 32 * layout.num_files


def block_hashes(data: bytes | memoryview, block_size: int) -> bytes:
    """The concatenated BLAKE3 hashes of all blocks of a chunk's file."""
    return hash_blocks((data,), block_size)


def hash_blocks(parts: Iterable[bytes | memoryview], block_size: int) -> bytes:
    """``block_hashes`` of a file that is given in parts."""
    hashes: list[bytes] = []
    block, room = blake3(), block_size
    for part in parts:
        view = memoryview(part)
        while view:
            block.update(view[:room])
            taken = min(room, len(view))
            view, room = view[taken:], room - taken
            if not room:
                hashes.append(block.digest())
                block, room = blake3(), block_size
    if room < block_size:
        hashes.append(block.digest())
    return b"".join(hashes)


def make_manifest(
    *,
    layout: Layout,
    swarm: bytes,
    round: int,
    owner: PeerId,
    base_hash: bytes,
    num_samples: int,
    sizes: Sequence[int],
    ranks: Sequence[int],
    blocks: Sequence[bytes],
    sign: Sign,
    needs: OwnerNeeds = NO_NEEDS,
) -> Manifest:
    """Create and sign the manifest of an update.

    Args:
        sizes, blocks: for each file, its size and the result of ``block_hashes``.
        ranks: for each chunk.
        needs: must be ``NO_NEEDS`` unless layers are files of their own.
    """
    table = _table_type(layout).create(layout, ranks, tuple(zip(sizes, blocks, strict=True)), needs)
    encoded = table.encode()
    header = ManifestHeader(
        version=VERSION,
        swarm=swarm,
        round=round,
        owner=owner,
        base_hash=base_hash,
        num_samples=num_samples,
        payload_bytes=sum(sizes),
        table_hash=hashlib.sha256(encoded).digest(),
        compression=layout.compression.name,
    )
    raw = header.encode()
    signed = SignedHeader(header, raw, sign(SIGNING_CONTEXT + raw))
    wire = msgspec.msgpack.encode(EncodedManifest(raw, signed.signature, encoded))
    return table.manifest(signed, wire)


_wire_decoder = msgspec.msgpack.Decoder(prepared(EncodedManifest))
_header_decoder = msgspec.msgpack.Decoder(prepared(ManifestHeader))
_table_decoder = msgspec.msgpack.Decoder(prepared(tuple[ChunkEntry, ...]))
_layer_table_decoder = msgspec.msgpack.Decoder(prepared(_LayerTable))


def decode_canonical[T](
    decoder: msgspec.msgpack.Decoder[T],
    data: bytes,
    what: str,
    encode: Callable[[T], bytes] = msgspec.msgpack.encode,
) -> T:
    """Decode a value; raises RemoteProtocolError unless the data is its canonical encoding."""
    value = decode_remote(decoder.decode, data, what)
    if encode(value) != data:
        raise RemoteProtocolError(f"{what} is not in canonical form")
    return value


def split_manifest(data: bytes) -> EncodedManifest:
    """Split an encoded manifest into its parts; raises RemoteProtocolError if it is malformed."""
    return decode_canonical(_wire_decoder, data, "manifest")


def decode_signed_header(
    raw: bytes, signature: bytes, *, swarm: bytes, verify: Verify, max_num_samples: int
) -> SignedHeader:
    """Decode and verify a header that another peer sent.

    Raises:
        RemoteProtocolError: the header is malformed, not in canonical form, of another swarm, not
            signed by its owner, or claims more samples than the genesis allows.
    """
    if len(raw) > MAX_HEADER_BYTES:
        raise RemoteProtocolError("manifest header too long")
    header = decode_canonical(_header_decoder, raw, "manifest header", ManifestHeader.encode)
    if header.swarm != swarm:
        raise RemoteProtocolError("manifest of another swarm")
    if header.num_samples > max_num_samples:
        raise RemoteProtocolError(f"num_samples {header.num_samples} above the agreed bound")
    if not verify(PeerId(header.owner), SIGNING_CONTEXT + raw, signature):
        raise RemoteProtocolError(f"manifest not signed by its owner {header.owner}")
    return SignedHeader(header, raw, signature)


def decode_manifest(
    data: bytes, *, layout: Layout, swarm: bytes, verify: Verify, max_num_samples: int
) -> Manifest:
    """Decode a manifest that another peer sent, and check it against the swarm's layout.

    Raises:
        RemoteProtocolError: as ``decode_signed_header``; or the table is not the one that the owner
            signed, or does not match the layout.
    """
    if len(data) > max_wire_bytes(layout):
        raise RemoteProtocolError(f"manifest of {len(data)} bytes")
    wire = split_manifest(data)
    signed = decode_signed_header(
        wire.header, wire.signature, swarm=swarm, verify=verify, max_num_samples=max_num_samples
    )
    if hashlib.sha256(wire.table).digest() != signed.header.table_hash:
        raise RemoteProtocolError("chunk table is not the one its owner signed")
    if signed.header.compression != layout.compression.name:
        raise RemoteProtocolError(
            f"chunks compressed by {signed.header.compression}, the swarm agreed on "
            f"{layout.compression.name}"
        )
    manifest = _table_type(layout).decode(wire.table, layout).manifest(signed, data)
    _check_entries(manifest, layout)
    return manifest


def claimed_update(data: bytes) -> UpdateId | None:
    """Id of the update that an encoded manifest claims to describe; None if it is malformed.

    Checks no signature: use it only to recognise manifests that are already known.
    """
    try:
        return UpdateId(hashlib.sha256(_wire_decoder.decode(data).header).digest())
    except MALFORMED:
        return None


def encode_header_gossip(signed: SignedHeader) -> bytes:
    """Encode the header alone, to gossip a manifest that is too long to be gossiped whole."""
    return msgspec.msgpack.encode(EncodedManifest(signed.raw, signed.signature, b""))


def decode_manifest_gossip(
    data: bytes, *, swarm: bytes, verify: Verify, max_num_samples: int
) -> SignedHeader | None:
    """Decode a gossiped header; returns None if the data is a whole manifest.

    The caller limits the size of the data.

    Raises:
        RemoteProtocolError: the data is malformed, or as ``decode_signed_header``.
    """
    wire = decode_canonical(_wire_decoder, data, "manifest gossip")
    if wire.table:
        return None
    return decode_signed_header(
        wire.header, wire.signature, swarm=swarm, verify=verify, max_num_samples=max_num_samples
    )


def _check_chunks(entries: tuple[ChunkEntry, ...], layout: Layout) -> None:
    if len(entries) != len(layout.chunks):
        raise RemoteProtocolError(
            f"{len(entries)} chunks, the swarm agreed on {len(layout.chunks)}"
        )
    for entry, chunk in zip(entries, layout.chunks, strict=True):
        if entry.slices != chunk.slices:
            raise RemoteProtocolError(f"chunk {chunk.index} has other slices than agreed")
        least, most = layout.file_bounds(chunk.index)
        if not least <= entry.size <= most:
            raise RemoteProtocolError(f"chunk {chunk.index} claims {entry.size} bytes")


def _check_layers(table: _LayerTable, layout: Layout) -> None:
    """Check that each chunk has a file, and a possible size."""
    count = len(layout.chunks)
    if len(table.ranks) != count or len(table.files) != layout.num_files:
        raise RemoteProtocolError("a table of layers with other chunks or layers than agreed")
    for chunk in range(count):
        *layers, exact = (size for size, _ in table.files[chunk::count])
        if not (exact or any(layers)):
            raise RemoteProtocolError(f"chunk {chunk} has no file")
        if min(*layers, exact) < 0 or max(sum(layers), exact) > layout.file_bounds(chunk)[1]:
            raise RemoteProtocolError(f"chunk {chunk} claims {sum(layers) + exact} bytes")


def _check_entries(manifest: Manifest, layout: Layout) -> None:
    for index, entry in enumerate(manifest.entries):
        if len(entry.blocks) != HASH_BYTES * layout.count_blocks(entry.size):
            chunk = manifest.chunk_of(index)
            raise RemoteProtocolError(f"chunk {chunk} has a wrong number of block hashes")
    if sorted(manifest.ranks) != list(range(len(layout.chunks))):
        raise RemoteProtocolError("importance ranks are not a permutation")
    if sum(entry.size for entry in manifest.entries) != manifest.header.payload_bytes:
        raise RemoteProtocolError("payload_bytes is not the sum of the chunks")
