"""The file of a record beside an exported model, and what can be verified from the two."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, fields
from typing import Any

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.errors import P2PFLError, RemoteProtocolError, quoted
from p2pfl_torrent.core.model.tensors import (
    DTYPE_NAMES,
    Arrays,
    ModelSpec,
    TensorSpec,
    array_bytes,
    model_hash,
)
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.record.earlier_runs import digest_of, follow_chain
from p2pfl_torrent.core.record.entries import (
    DOMAIN,
    Peer,
    SignatureBytes,
    SignedEntry,
)
from p2pfl_torrent.core.record.history import RecordedRun, read_history, signers_of
from p2pfl_torrent.core.terms.genesis import Genesis, decode_genesis
from p2pfl_torrent.core.transfer.manifest import Hash

MAGIC = b"p2pfl-torrent record 1\n"
CHAIN_MAGIC = b"p2pfl-torrent record 2\n"  # of a run that continues another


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
        earlier: the encoded records of earlier runs; None, and not encoded, for a first run.
    """

    genesis: bytes
    entries: tuple[SignedEntry, ...]
    round: int
    tensors: tuple[TensorSpec, ...]
    aliases: tuple[tuple[str, str], ...]
    names: dict[str, str]
    file_hash: Hash
    earlier: tuple[bytes, ...] | None = None


class _Sealed(msgspec.Struct, frozen=True, array_like=True):
    contents: bytes
    exporter: Peer
    signature: SignatureBytes


def seal(contents: Contents, exporter: PeerId, sign: Sign) -> bytes:
    """Return the file. The seal keeps anybody from removing entries or signatures unnoticed."""
    values = msgspec.structs.astuple(contents)
    magic, values = (MAGIC, values[:-1]) if contents.earlier is None else (CHAIN_MAGIC, values)
    data = msgspec.msgpack.encode(values)
    return magic + msgspec.msgpack.encode(_Sealed(data, exporter, sign(_sealed_bytes(data))))


def _sealed_bytes(contents: bytes) -> bytes:
    return DOMAIN + b"seal\x00" + hashlib.sha256(contents).digest()


@dataclass(frozen=True, slots=True)
class EarlierRun(RecordedRun):
    """A run whose model the following run has begun with.

    Attributes:
        is_link_checked: whether the signed hashes show that. If the following run's state has
            other tensors, such as shared metrics, only its creator vouches for it.
    """

    is_link_checked: bool


@dataclass(frozen=True, slots=True)
class Verified(RecordedRun):
    """What a record proves of a model. The inherited attributes are about the last run.

    Attributes:
        record_id: a hexadecimal hash of the entries, equal at members that have the same.
        confirmed_by: the members that have signed the model's weights.
        other_model: the members that have signed only other weights for that round.
        unconfirmed: tensors of the file that only the exporting site vouches for.
        renamed: for each tensor that has another name in the file, the name that was signed.
        earlier_runs: the runs that led to this one, the latest first.
        missing_runs: how many runs before those the file has no valid record of.
    """

    record_id: str
    exporter: PeerId
    confirmed_by: tuple[PeerId, ...]
    other_model: tuple[PeerId, ...]
    unconfirmed: tuple[str, ...]
    renamed: Mapping[str, str]
    earlier_runs: tuple[EarlierRun, ...]
    missing_runs: int


def open_sealed(data: bytes, verify: Verify) -> tuple[Contents, PeerId]:
    """Return the contents of a file, and who has sealed them; VerificationError if that fails."""
    if not data.startswith((MAGIC, CHAIN_MAGIC)):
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
    weights_hash = _weights_hash(contents, arrays)
    last = [signed for signed in contents.entries if signed.entry.round == contents.round]
    same = [signed for signed in last if signed.entry.weights_hash == weights_hash]
    own = [signed.entry for signed in same if exporter in signers_of([signed])]
    if not own:
        raise VerificationError(
            f"The model is not the one that the record's site has signed for round {contents.round}"
            ": ask a site to export both again."
        )
    try:
        genesis = decode_genesis(contents.genesis)
        history = read_history(genesis, contents.entries, contents.round, own[0].model_hash, verify)
    except RemoteProtocolError as error:
        raise _changed(f"it has {error.reason}") from error
    earlier = tuple(_earlier_runs(genesis, contents.earlier or (), verify))
    return Verified(
        **_attributes(history),
        record_id=hashlib.sha256(msgspec.msgpack.encode(contents.entries)).hexdigest(),
        exporter=exporter,
        confirmed_by=signers_of(same),
        other_model=tuple(sorted(set(signers_of(last)) - set(signers_of(same)))),
        unconfirmed=tuple(sorted(arrays.keys() - contents.names.keys())),
        renamed={name: source for name, source in contents.names.items() if name != source},
        earlier_runs=earlier,
        missing_runs=genesis.run_number - 1 - len(earlier),
    )


def _earlier_runs(
    genesis: Genesis, records: Iterable[bytes], verify: Verify
) -> Iterator[EarlierRun]:
    """Yield the runs before a run, the latest first, as long as their records are valid.

    A run's creator chooses that record, and must not be able to void the others' signatures by it.
    """
    for record in follow_chain(genesis.previous, {digest_of(each): each for each in records}.get):
        round, state_hash = record.link.round, bytes.fromhex(record.link.model_hash)
        try:
            history = read_history(record.genesis, record.entries, round, state_hash, verify)
        except RemoteProtocolError:
            return
        signed = {(s.entry.round, s.entry.model_hash, s.entry.weights_hash) for s in record.entries}
        is_checked = (round, state_hash, bytes.fromhex(genesis.initial_hash)) in signed
        yield EarlierRun(**_attributes(history), is_link_checked=is_checked)
        genesis = record.genesis


def _attributes(history: RecordedRun) -> dict[str, Any]:
    return {field.name: getattr(history, field.name) for field in fields(history)}


def _changed(how: str) -> VerificationError:
    return VerificationError(
        f"The record was changed or damaged ({how}): ask a site to export it again."
    )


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
    first_names = {name: name for name in specs} | first_names
    if misused := sorted(_misused_names(contents.names, arrays.keys(), first_names)):
        raise _changed(f"{quoted(misused[0])} is not the swarm's tensor")
    spec_of_all = ModelSpec(contents.tensors, contents.aliases)
    return model_hash(spec_of_all, {in_swarm: arrays[name] for in_swarm, name in found.items()})


def _misused_names(
    names: Mapping[str, str], in_file: Set[str], first_names: Mapping[str, str]
) -> Iterator[str]:
    """Yield the names in a file that stand for one of the swarm's tensors, but have other values.

    Only the exporting site signs ``names``, and could swap two tensors of the same shape with it.

    Args:
        first_names: for each name in the swarm, the first name of that tensor.
    """
    prefix = next((source.removesuffix(name) for name, source in names.items()), "")
    if all(source == prefix + name for name, source in names.items()):
        yield from (name for name in in_file - names.keys() if prefix + name in first_names)
        return
    # An adapter's file leaves out inner parts of the names.
    fitting = {name: source for name, source in names.items() if _is_short_for(name, source)}
    unclaimed = first_names.keys() - fitting.values()
    for name in in_file:
        if name in first_names:
            meant = {first_names[name]}
        elif name in fitting:
            continue
        else:
            candidates = first_names.keys() if name in names else unclaimed
            meant = {first_names[each] for each in candidates if _is_short_for(name, each)}
        if meant and (name not in names or first_names[names[name]] not in meant):
            yield name


def _is_short_for(name: str, full_name: str) -> bool:
    """Whether a name is another without some parts, such as a prefix or an adapter's name."""
    parts = iter(full_name.split("."))
    return all(part in parts for part in name.split("."))
