"""Writes the record of a run beside an exported model, and verifies the two."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from blake3 import blake3
from safetensors import SafetensorError, deserialize

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.model.tensors import FILE_DTYPES, Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.earlier_runs import follow_chain
from p2pfl_torrent.core.record.entries import Entry, weights_spec
from p2pfl_torrent.core.record.record_file import (
    CHAIN_MAGIC,
    MAGIC,
    Contents,
    VerificationError,
    Verified,
    open_sealed,
    seal,
    verify_model,
)
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.overlay.identity import Identity, is_signed_by
from p2pfl_torrent.peer.node.site_key import KEY_FILE
from p2pfl_torrent.store.record_files import EarlierRecords, RecordLog
from p2pfl_torrent.wording import short_id

SUFFIX = ".record"
MAX_RECORD_BYTES = 1 << 30  # 100 sites sign 18 MB in 1,000 rounds
BLOCK_BYTES = 1 << 20


class NoRecordError(P2PFLError):
    """An exported model cannot get a record. The message completes "It has no record: "."""


def record_path(model: Path) -> Path:
    """Return where the record of a model's file is."""
    return model.with_name(model.name.removesuffix(".safetensors") + SUFFIX)


def sealed_record(
    state_dir: Path,
    genesis: Genesis,
    round: int,
    spec: ModelSpec,
    arrays: Arrays,
    names: Mapping[str, str],
    file_hash: bytes,
) -> bytes:
    """Return the record's file for the exported state of a round.

    Args:
        names, file_hash: as in ``Contents``.

    Raises:
        NoRecordError: the file has a part of the model, or the state directory has no record.
    """
    weights, record = weights_spec(spec), RecordLog(state_dir, genesis.swarm_id).load()
    exported = {dict(weights.aliases).get(name, name) for name in names.values()}
    if not exported.issuperset(tensor.name for tensor in weights.tensors):
        raise NoRecordError("the members have signed the whole model, and this is a part of it.")
    identity = _identity(state_dir)
    local, weights_hash = PeerId(identity.peer_id), model_hash(weights, arrays)
    same = (each for each in record.entries(round) if each.entry.weights_hash == weights_hash)
    if not any(signature.signer == local for each in same for signature in each.signatures):
        raise NoRecordError(
            f"this site has not signed round {round}. If an earlier version has run it, start all "
            "sites once, and export the last round."
        )
    chain = follow_chain(genesis.previous, EarlierRecords(state_dir).read)
    contents = Contents(
        genesis.encode(),
        tuple(record),
        round,
        weights.tensors,
        weights.aliases,
        dict(names),
        file_hash,
        None if genesis.previous is None else tuple(each.data for each in chain),
    )
    return seal(contents, local, identity.sign)


def signed_hash(state_dir: Path, genesis: Genesis, round: int) -> bytes | None:
    """Return the hash of the state that this site has last signed for a round; None if unknown."""
    entries = own_entries(state_dir, genesis)
    return next((entry.model_hash for entry in entries if entry.round == round), None)


def own_entries(state_dir: Path, genesis: Genesis) -> Iterator[Entry]:
    """Yield the entries that this site has signed, the latest first."""
    try:
        local = _identity(state_dir).peer_id
    except NoRecordError:
        return
    for signed in RecordLog(state_dir, genesis.swarm_id).read_backwards():
        if any(each.signer == local for each in signed.signatures):
            yield signed.entry


def site_names(state_dir: Path, genesis: Genesis) -> dict[PeerId, str]:
    """Return the sites that the record mentions, each with its name or else the end of its id."""
    names: dict[PeerId, str] = {}
    for signed in RecordLog(state_dir, genesis.swarm_id).read():
        for site in signed.entry.counted:
            names.setdefault(site, short_id(site))
        for signature in signed.signatures:
            names[signature.signer] = signature.name or short_id(signature.signer)
    return names


def counted_in(state_dir: Path, genesis: Genesis, round: int) -> list[tuple[PeerId, ...]]:
    """Return the sites whose updates have counted in a round, for each of the record's entries."""
    entries = (signed.entry for signed in RecordLog(state_dir, genesis.swarm_id).read())
    return list(dict.fromkeys(entry.counted for entry in entries if entry.round == round))


def _identity(state_dir: Path) -> Identity:
    if not (state_dir / KEY_FILE).is_file():
        raise NoRecordError(f"{state_dir} has no {KEY_FILE} to sign one with.")
    try:
        return Identity.load_or_create(state_dir / KEY_FILE)
    except P2PFLError as error:
        raise NoRecordError(str(error)) from error


def verify_files(model: Path, record: Path) -> Verified:
    """Return what a record proves of a model; VerificationError if they do not fit."""
    with _opened(record) as file:
        sealed = file.read(len(MAGIC))
        if sealed in (MAGIC, CHAIN_MAGIC):
            if os.fstat(file.fileno()).st_size > MAX_RECORD_BYTES:
                raise VerificationError(f"{record} is too large for a record: copy it again.")
            sealed += file.read()
    contents, exporter = open_sealed(sealed, is_signed_by)
    with _opened(model) as file:
        data = file.read() if _may_have_hash(file, contents.file_hash) else b""
    if blake3(data).digest() != contents.file_hash:
        raise VerificationError(
            f"{model} is not the file that {record} was written for: it was changed, or belongs to "
            "another export."
        )
    try:
        entries = deserialize(data)  # type: ignore[no-untyped-call]
        arrays = {name: _as_exchanged(entry) for name, entry in entries}
    except (SafetensorError, KeyError, ValueError) as error:
        raise VerificationError(f"{model} is no model that export writes ({error}).") from error
    return verify_model(contents, exporter, arrays, is_signed_by)


def _as_exchanged(entry: Mapping[str, Any]) -> Array:
    """Return the values of a file's tensor; complex ones as pairs of floats."""
    if entry["dtype"] == "C64":
        return np.frombuffer(entry["data"], FILE_DTYPES["F32"]).reshape((*entry["shape"], 2))
    return np.frombuffer(entry["data"], FILE_DTYPES[entry["dtype"]]).reshape(entry["shape"])


def _may_have_hash(file: BinaryIO, expected: bytes) -> bool:
    """Compare a file's hash without loading it: a wrong file may not fit into the memory."""
    if not file.seekable():
        return True
    hasher = blake3()
    while block := file.read(BLOCK_BYTES):
        hasher.update(block)
    file.seek(0)
    return hasher.digest() == expected


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    try:
        with path.open("rb") as file:
            yield file
    except OSError as error:
        raise VerificationError(
            f"{path} cannot be read ({error.strerror}): give a model and the record that export "
            "wrote beside it."
        ) from error
