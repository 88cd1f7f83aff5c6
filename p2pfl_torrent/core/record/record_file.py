"""The file of a record beside an exported model, and what can be verified from the two."""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import P2PFLError, RemoteProtocolError, quoted
from p2pfl_torrent.core.genesis import Genesis, decode_genesis
from p2pfl_torrent.core.model.tensors import (
    DTYPE_NAMES,
    Arrays,
    ModelSpec,
    TensorSpec,
    array_bytes,
    model_hash,
)
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.record.entries import (
    DOMAIN,
    Entry,
    Peer,
    SignatureBytes,
    SignedEntry,
    signed_bytes,
)
from p2pfl_torrent.core.record.record import check_entry
from p2pfl_torrent.core.transfer.manifest import Hash

MAGIC = b"p2pfl-torrent record 1\n"


class VerificationError(P2PFLError):
    """A model or its record is not what the members have signed; the message says how."""


class Contents(msgspec.Struct, frozen=True, array_like=True):
    """What the exporting site seals.

    Attributes:
        genesis: in its canonical encoding.
        entries: in the order of ``Record``.
        round: that ended with the exported model.
        tensors, aliases: those of ``weights_spec``.
        names: for each tensor of the model's file that the swarm has made, its name in the swarm.
        file_hash: the BLAKE3 hash of the model's file.
    """

    genesis: bytes
    entries: tuple[SignedEntry, ...]
    round: int
    tensors: tuple[TensorSpec, ...]
    aliases: tuple[tuple[str, str], ...]
    names: dict[str, str]
    file_hash: Hash


class _Sealed(msgspec.Struct, frozen=True, array_like=True):
    contents: bytes
    exporter: Peer
    signature: SignatureBytes


def seal(contents: Contents, exporter: PeerId, sign: Sign) -> bytes:
    """Return the file. The seal keeps anybody from removing entries or signatures unnoticed."""
    data = msgspec.msgpack.encode(contents)
    return MAGIC + msgspec.msgpack.encode(_Sealed(data, exporter, sign(_sealed_bytes(data))))


def _sealed_bytes(contents: bytes) -> bytes:
    return DOMAIN + b"seal\x00" + hashlib.sha256(contents).digest()


@dataclass(frozen=True, slots=True)
class RecordedRound:
    """A round that led to the model. Hashes are hexadecimal.

    Attributes:
        start_hash: empty if none of its signers has computed the round.
        counted: whose updates it contains.
        signers: the members that confirm its model.
    """

    round: int
    start_hash: str
    model_hash: str
    counted: tuple[PeerId, ...]
    signers: tuple[PeerId, ...]
    shared_metrics: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Verified:
    """What a record proves of a model.

    Attributes:
        record_id: a hexadecimal hash of the entries, equal at members that have the same.
        sites: every signer and owner, with the name that it gives itself; empty for none.
        confirmed_by: the members that have signed the model's weights.
        other_model: the members that have signed only other weights for that round.
        rounds: those in the record that led to the model; the last one ended with it.
        unconfirmed: tensors of the file that only the exporting site vouches for.
    """

    genesis: Genesis
    record_id: str
    exporter: PeerId
    sites: Mapping[PeerId, str]
    confirmed_by: tuple[PeerId, ...]
    other_model: tuple[PeerId, ...]
    rounds: tuple[RecordedRound, ...]
    unconfirmed: tuple[str, ...]


def open_sealed(data: bytes, verify: Verify) -> tuple[Contents, PeerId]:
    """Return the contents of a file, and who has sealed them; VerificationError if that fails."""
    if not data.startswith(MAGIC):
        is_newer = data.startswith(MAGIC[:-2])
        raise VerificationError(
            "A later version has written this record: upgrade p2pfl-torrent."
            if is_newer
            else "That file is no record: give the .record file that export wrote beside the model."
        )
    try:
        sealed = msgspec.msgpack.decode(data[len(MAGIC) :], type=prepared(_Sealed))
        if not verify(sealed.exporter, _sealed_bytes(sealed.contents), sealed.signature):
            raise _changed("its seal is not valid")
        return msgspec.msgpack.decode(sealed.contents, type=prepared(Contents)), sealed.exporter
    except MALFORMED as error:
        raise _changed("it cannot be read") from error


def verify_model(contents: Contents, exporter: PeerId, arrays: Arrays, verify: Verify) -> Verified:
    """Check every signature of a record, and that its members have signed a model.

    Args:
        arrays: the tensors of the model's file, whose hash the caller has compared.

    Raises:
        VerificationError: any of that fails.
    """
    try:
        genesis = decode_genesis(contents.genesis)
        sites = _check_signatures(contents.entries, genesis.swarm_id, verify)
    except RemoteProtocolError as error:
        raise _changed(f"it has {error.reason}") from error
    by_round: defaultdict[int, list[SignedEntry]] = defaultdict(list)
    for signed in contents.entries:
        by_round[signed.entry.round].append(signed)
    weights_hash, last = _weights_hash(contents, arrays), by_round[contents.round]
    same = [signed for signed in last if signed.entry.weights_hash == weights_hash]
    own = [signed.entry for signed in same if exporter in _signers([signed])]
    if not own:
        raise VerificationError(
            f"The model is not the one that the record's site has signed for round {contents.round}"
            ": ask a site to export both again."
        )
    return Verified(
        genesis=genesis,
        record_id=hashlib.sha256(msgspec.msgpack.encode(contents.entries)).hexdigest(),
        exporter=exporter,
        sites=dict(sorted(sites.items())),
        confirmed_by=_signers(same),
        other_model=tuple(sorted(set(_signers(last)) - set(_signers(same)))),
        rounds=_history(by_round, own[0]),
        unconfirmed=tuple(sorted(arrays.keys() - contents.names.keys())),
    )


def _changed(how: str) -> VerificationError:
    return VerificationError(
        f"The record was changed or damaged ({how}): ask a site to export it again."
    )


def _check_signatures(
    entries: Iterable[SignedEntry], swarm: bytes, verify: Verify
) -> dict[PeerId, str]:
    """Return all peers in the entries, with the last name that each has signed."""
    sites: dict[PeerId, str] = {}
    for signed in entries:
        check_entry(signed.entry)
        if not signed.signatures:
            raise RemoteProtocolError("an entry without a signature")
        digest = signed.entry.digest()
        for each in signed.signatures:
            if not verify(each.signer, signed_bytes(swarm, digest, each.name), each.signature):
                raise RemoteProtocolError(f"a false signature in round {signed.entry.round}")
            sites[each.signer] = each.name
        sites.update((owner, "") for owner in signed.entry.counted if owner not in sites)
    return sites


def _weights_hash(contents: Contents, arrays: Arrays) -> bytes:
    """Return the hash of the swarm's tensors in a model's file."""
    specs, first_names = {t.name: t for t in contents.tensors}, dict(contents.aliases)
    found: dict[str, str] = {}
    for name, in_swarm in contents.names.items():
        spec, array = specs.get(first_names.get(in_swarm, in_swarm)), arrays.get(name)
        if spec is None or array is None:
            raise _changed(f"the model has no {quoted(name)} from the swarm")
        first = arrays[found.setdefault(spec.name, name)]
        is_tied = first is array or array_bytes(first) == array_bytes(array)
        if (DTYPE_NAMES[array.dtype], array.shape) != (spec.dtype, spec.shape) or not is_tied:
            raise _changed(f"{quoted(name)} is not the swarm's tensor")
    if len(found) < len(contents.tensors):
        raise _changed("the model lacks some of the swarm's tensors")
    _check_names(contents.names, arrays.keys(), specs.keys() | first_names.keys())
    spec_of_all = ModelSpec(contents.tensors, contents.aliases)
    return model_hash(spec_of_all, {in_swarm: arrays[name] for in_swarm, name in found.items()})


def _check_names(names: Mapping[str, str], in_file: Set[str], in_swarm: Set[str]) -> None:
    """Refuse a file that has other values under the name of one of the swarm's tensors.

    Only the exporting site signs ``names``, and could swap two tensors of the same shape with it.
    """
    fitting = {name: source for name, source in names.items() if _is_short_for(name, source)}
    for source in sorted(in_swarm - set(fitting.values())):
        for name in sorted(in_file - fitting.keys()):
            if _is_short_for(name, source):
                raise _changed(f"{quoted(name)} is not the swarm's tensor")


def _is_short_for(name: str, full_name: str) -> bool:
    """Whether a name is another without some parts, such as a prefix or an adapter's name."""
    parts = iter(full_name.split("."))
    return all(part in parts for part in name.split("."))


def _signers(entries: Iterable[SignedEntry]) -> tuple[PeerId, ...]:
    return tuple(sorted({each.signer for signed in entries for each in signed.signatures}))


def _history(
    by_round: Mapping[int, Sequence[SignedEntry]], last: Entry
) -> tuple[RecordedRound, ...]:
    """Follow the start hashes back from the last entry, and so leave out the other side of a split.

    Where no signer has computed a round, the most common model of the one before is taken.
    """
    rounds: list[RecordedRound] = []
    wanted = {last.round: last.model_hash}
    for round in sorted((each for each in by_round if each <= last.round), reverse=True):
        model = wanted.get(round) or _most_signed(by_round[round], "model_hash")
        same = [signed for signed in by_round[round] if signed.entry.model_hash == model]
        start = wanted[round - 1] = _most_signed(same, "start_hash")
        if same:
            counted = tuple(sorted({owner for signed in same for owner in signed.entry.counted}))
            metrics = dict(max(same, key=lambda signed: len(signed.signatures)).entry.metrics)
            rounds.append(
                RecordedRound(round, start.hex(), model.hex(), counted, _signers(same), metrics)
            )
    return tuple(reversed(rounds))


def _most_signed(entries: Iterable[SignedEntry], field: str) -> bytes:
    counts: Counter[bytes] = Counter()
    for signed in entries:
        counts[getattr(signed.entry, field)] += len(signed.signatures)
    return min(filter(None, counts), key=lambda value: (-counts[value], value), default=b"")
