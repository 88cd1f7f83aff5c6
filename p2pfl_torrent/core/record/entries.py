"""What a member signs about a round."""

import hashlib
from typing import Annotated

import msgspec

from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS
from p2pfl_torrent.core.model.adam_correction import SIZES
from p2pfl_torrent.core.model.control_variates import CONTROL_SUFFIX, SHARES
from p2pfl_torrent.core.model.server_optimizers import STATE_SUFFIXES
from p2pfl_torrent.core.model.shared_metrics import MAX_METRIC_NAME, MAX_METRICS, METRIC_TENSORS
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.peers import MAX_PEER_ID, PeerId
from p2pfl_torrent.core.transfer.manifest import MAX_ROUND, Hash

DOMAIN = b"p2pfl-torrent record v1\x00"
MAX_SIGNER_NAME = 32  # characters, as in ``swarm.sites``

Peer = Annotated[PeerId, msgspec.Meta(max_length=MAX_PEER_ID)]
SignatureBytes = Annotated[bytes, msgspec.Meta(max_length=64)]
_Metric = tuple[Annotated[str, msgspec.Meta(max_length=MAX_METRIC_NAME)], float]
_PER_MEMBER = msgspec.Meta(max_length=MAX_MEMBERS)


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """How a round ended at the members that sign this.

    Attributes:
        start_hash: of the state that it was averaged from; empty if its signers have not computed
            the result themselves.
        model_hash: of the whole state, as in ``RoundReport.model_hash``.
        weights_hash: of the tensors in ``weights_spec``.
        counted: whose updates it contains, as far as the signers have seen; sorted.
        metrics: the means of the shared metrics, sorted by name.
    """

    round: Annotated[int, msgspec.Meta(ge=1, le=MAX_ROUND)]
    start_hash: Annotated[bytes, msgspec.Meta(max_length=32)]
    model_hash: Hash
    weights_hash: Hash
    counted: Annotated[tuple[Peer, ...], _PER_MEMBER]
    metrics: Annotated[tuple[_Metric, ...], msgspec.Meta(max_length=MAX_METRICS)]

    def digest(self) -> bytes:
        """Return the SHA-256 of its encoding."""
        return hashlib.sha256(msgspec.msgpack.encode(self)).digest()


class Signature(msgspec.Struct, frozen=True, array_like=True):
    """A member's signature of an entry.

    Attributes:
        name: the signer's in its own ``swarm.sites``; empty if it has none.
    """

    signer: Peer
    name: Annotated[str, msgspec.Meta(max_length=MAX_SIGNER_NAME)]
    signature: SignatureBytes


class SignedEntry(msgspec.Struct, frozen=True, array_like=True):
    """An entry with signatures of it."""

    entry: Entry
    signatures: Annotated[tuple[Signature, ...], _PER_MEMBER]


def signed_bytes(swarm: bytes, entry_digest: bytes, name: str) -> bytes:
    """Return what a member with this name signs of an entry."""
    return DOMAIN + b"entry\x00" + swarm + entry_digest + name.encode()


def weights_spec(state: ModelSpec) -> ModelSpec:
    """Return the tensors of a state that belong to the user's model, without the swarm's own."""
    suffixes = (CONTROL_SUFFIX, *STATE_SUFFIXES)
    added = {tensor.name + suffix for tensor in state.tensors for suffix in suffixes}
    added.update(METRIC_TENSORS, [SHARES, SIZES])
    return ModelSpec(tuple(t for t in state.tensors if t.name not in added), state.aliases)
