"""Writes the model in a state directory as a safetensors file for other programs."""

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import msgspec
from blake3 import blake3

from p2pfl_torrent.core.errors import ConfigError, P2PFLError
from p2pfl_torrent.core.model.chunking import safetensors_header
from p2pfl_torrent.core.model.shared_metrics import Standing, read_standing, sites_without_score
from p2pfl_torrent.core.model.tensors import FILE_DTYPES, FROZEN_HASH, Arrays, array_bytes
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.learning.export.base_files import WHOLE_FILE, BaseFiles
from p2pfl_torrent.peer.export.exported_tensors import (
    ADAPTER_FILE,
    ExportError,
    Tensors,
    adapter_tensors,
    as_complex,
    below,
    exchanged_tensors,
    guessed_adapter_tensors,
    own_tensors,
    tensors_of_base,
)
from p2pfl_torrent.peer.export.model_record import (
    NoRecordError,
    counted_in,
    record_path,
    sealed_record,
    signed_hash,
    site_names,
)
from p2pfl_torrent.peer.export.pretrained_folder import (
    check_folder,
    has_adapter,
    note_on_adapter,
    note_on_modules,
    note_on_shards,
)
from p2pfl_torrent.store import check_format, load_genesis, replace_file
from p2pfl_torrent.store.checkpoints import checkpoint_files, read_checkpoint
from p2pfl_torrent.store.database import recorded_hash
from p2pfl_torrent.store.stored_model import load_spec, spec_of_file
from p2pfl_torrent.store.unshared_tensors import UnsharedTensor, load_unshared
from p2pfl_torrent.store.virtual_state import is_virtual_state
from p2pfl_torrent.wording import NO_PRIVACY, describe_unscored, some_of

__all__ = ["ExportError", "ExportedModel", "export_model"]

OTHER_FORMATS = (".pt", ".pth", ".bin", ".ckpt", ".pkl", ".npz", ".h5", ".onnx")
ADD_BASE = "add --base with the model that the training began with"


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """What was written.

    Attributes:
        round: the round that ended with this model.
        notes: sentences on how the file may differ from the site's model.
        record: the file of the signed record; None if there is none.
        no_record: why there is none.
    """

    round: int
    notes: tuple[str, ...]
    record: Path | None = None
    no_record: str = ""


def export_model(
    state_dir: Path, output: Path, *, best: bool = False, prefix: str = "", base: Path | None = None
) -> ExportedModel:
    """Write the model of the last round, or of the best one, and its record. The peer may run.

    Args:
        prefix: write only the tensors whose names begin with this, and leave it out of the names.
        base: the file or directory from which to take the tensors that were not exchanged.

    Raises:
        P2PFLError: there is no such model, it is damaged, the output cannot be written, or it
            would be taken for more than it is.
    """
    check_format(state_dir)
    genesis = load_genesis(state_dir)
    files = checkpoint_files(state_dir)
    if genesis is None or not files:
        raise ExportError(f"{state_dir} holds no model: {_where_else(state_dir)}")
    round = max(files)
    if not round:
        raise ExportError(f"The peer of {state_dir} has finished no round: export when it has.")
    stored = load_spec(state_dir)
    unshared = load_unshared(state_dir)
    prefix = f"{prefix.removesuffix('.')}." if prefix else ""
    if output.is_dir():
        name = ADAPTER_FILE if unshared and has_adapter(unshared, prefix) else WHOLE_FILE
        raise ExportError(f"{output} is a directory: give another file, such as {output / name}.")
    spec = stored or spec_of_file(files[round])
    spec.validate()

    def read(round: int) -> Arrays:
        if stored is None:  # a hash depends on the order of the tensors, which is unknown
            return read_checkpoint(files[round], spec, None)
        # A running peer has locked its database.
        expected = recorded_hash(state_dir, round) or signed_hash(state_dir, genesis, round)
        return read_checkpoint(files[round], spec, expected)

    arrays = read(round)
    notes = []
    if best:
        round, scorers = _best_round(genesis.terms, round, arrays, files)
        sites = site_names(state_dir, genesis)
        if unscored := sites_without_score(
            scorers, sites, counted_in(state_dir, genesis, round + 1)
        ):
            notes.append(describe_unscored(round, [sites[site] for site in unscored]))
        arrays = read(round)
    tensors = exchanged_tensors(spec, arrays)
    if unshared is not None:
        tensors |= {
            name: as_complex(tensors[name]) for name in unshared.sent_complex if name in tensors
        }
        if pairs := [
            n for n in unshared.sent_complex if n in tensors and tensors[n].dtype != "C64"
        ]:
            notes.append(
                f"The file has {some_of(pairs)} as pairs of floats, since safetensors lacks that "
                "complex dtype: convert them with torch.view_as_complex."
            )
        tensors |= own_tensors(state_dir, unshared.own_buffers)
        others = tuple(each for each in unshared.tensors if each.name not in tensors)
        unshared = msgspec.structs.replace(unshared, tensors=others)
    is_current = stored is not None and unshared is not None
    notes += [] if is_current else [_earlier_version(has_tied_names=stored is not None)]
    if output.name == WHOLE_FILE and unshared is not None:
        shapes = {tensor.name: tensor.shape for tensor in unshared.tensors}
        shapes |= {name: tensor.shape for name, tensor in tensors.items()}
        notes += check_folder(output, unshared, shapes, prefix)
        notes += note_on_modules(output, [name for name in tensors if not name.startswith(prefix)])
    lacking: list[str] = []
    if output.name == ADAPTER_FILE:
        if base is not None:
            raise ExportError(f"{ADAPTER_FILE} holds an adapter without its base: omit --base.")
        if unshared is None:
            tensors = guessed_adapter_tensors(below(prefix, tensors))
        else:
            tensors = adapter_tensors(state_dir, unshared.adapters, tensors, prefix)
    elif base is not None:
        source = BaseFiles(base)
        missing = _others_in(source, tensors, prefix) if unshared is None else unshared.tensors
        missing = [tensor for tensor in missing if tensor.name.startswith(prefix)]
        tensors = below(prefix, tensors | tensors_of_base(source, missing))
        if unchecked := [tensor.name for tensor in missing if not tensor.checksum]:
            notes.append(
                f"The file has the base's values of {some_of(unchecked)}, which are not "
                "exchanged. If the site has changed them, its model differs from the file."
            )
    else:
        tensors = below(prefix, tensors)
        if unshared is not None:
            lacking = [t.name for t in unshared.tensors if t.name.startswith(prefix)]
        elif FROZEN_HASH in dict(genesis.terms.compared):
            lacking = ["the frozen tensors"]
    if lacking:
        notes.append(_check_partial_file(output, lacking))
    notes += note_on_adapter(output, unshared, prefix)
    notes += note_on_shards(output)
    if output.suffix in OTHER_FORMATS:
        notes.append(
            f"Despite its name, {output.name} is a safetensors file: read it with "
            "safetensors.torch.load_file."
        )
    if is_virtual_state(state_dir):
        notes.append(NO_PRIVACY)
    _check_replaced_file(output, tensors, is_whole=unshared is not None and not lacking)
    file_hash, record = _write(output, tensors), record_path(output)
    names = {name: tensor.in_swarm for name, tensor in tensors.items() if tensor.in_swarm}
    try:
        sealed = sealed_record(state_dir, genesis, round, spec, arrays, names, file_hash)
    except NoRecordError as error:
        return ExportedModel(round, tuple(notes), no_record=str(error))
    _replace(record, [sealed])
    return ExportedModel(round, tuple(notes), record)


def _where_else(folder: Path) -> str:
    """Suggest a state directory inside a folder, as in the run directory of ``run``."""
    inside = chain(sorted(folder.glob("state*")), sorted(folder.glob("*/state")))
    found = next((each for each in inside if each.is_dir() and checkpoint_files(each)), None)
    if found is None:
        return "give the state_dir of a peer that has trained."
    return f"did you mean {found}?"


def _earlier_version(*, has_tied_names: bool) -> str:
    doubt = (
        "it is not known whether the file has all of the model or adapter"
        if has_tied_names
        else "a tied weight has only its first name"
    )
    return (
        f"An earlier version wrote this state directory, so {doubt}: start the peer once, and "
        "export again."
    )


def _best_round(
    terms: Terms, last: int, state: Arrays, kept: Collection[int]
) -> tuple[int, Sequence[float]]:
    """Return the best round, and the fingerprint of the sites that have scored it."""
    standing = Standing({})
    if terms.metrics is not None:
        is_masked = terms.secure_sums is not None
        standing = read_standing(terms.metrics, last, state, is_masked=is_masked)
    best = standing.best_round
    if best is None:
        raise ExportError("This run has scored no round by a federate.best_metric: omit --best.")
    if best not in kept:
        raise ExportError(
            f"The best round is {best}, which this peer has missed: export it at another site."
        )
    return best, standing.best_scorers


def _others_in(base: BaseFiles, tensors: Tensors, prefix: str) -> Sequence[UnsharedTensor]:
    """Return the tensors of a base that were not exchanged, if nothing records which these are."""
    dtypes = {name: base.dtype(name) for name in base.shapes if prefix + name not in tensors}
    return [
        UnsharedTensor(prefix + name, dtype if dtype in FILE_DTYPES else "", base.shapes[name], "")
        for name, dtype in dtypes.items()
    ]


def _check_partial_file(output: Path, lacking: Sequence[str]) -> str:
    """Return the note on a file that lacks tensors; ExportError if it would pass for the model."""
    problem = f"{some_of(lacking)}, which the swarm does not exchange"
    if output.name == WHOLE_FILE and output.with_name("config.json").exists():
        raise ExportError(
            f"{output} would lack {problem}, and from_pretrained would make up their values: "
            f"{ADD_BASE}, or give the file another name."
        )
    return f"The file lacks {problem}. For the whole model, {ADD_BASE}."


def _check_replaced_file(output: Path, tensors: Tensors, *, is_whole: bool) -> None:
    """Raise ExportError if the output exists, and has more than these tensors.

    Args:
        is_whole: whether they are the whole model. Other names in the output are then no loss
            by themselves: transformers renames and joins tensors when it saves a model.
    """
    if not output.is_file() or not output.stat().st_size:
        return
    try:
        shapes = BaseFiles(output).shapes
    except ConfigError as error:
        raise ExportError(
            f"{output} exists, and is no safetensors file: delete it, or give another file."
        ) from error
    sizes = {name: math.prod(tensor.shape) for name, tensor in tensors.items()}
    lost = [name for name, shape in shapes.items() if math.prod(shape) > sizes.get(name, -1)]
    if lost and (not is_whole or sum(map(math.prod, shapes.values())) > sum(sizes.values())):
        raise ExportError(
            f"{output} has {some_of(lost)}, which would be lost, so it was not replaced: give "
            "another file, or delete it first."
        )


def _write(output: Path, tensors: Tensors) -> bytes:
    """Write the model's file, and return its hash."""
    shapes = {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}
    header, order = safetensors_header(shapes, {"format": "pt"})
    hasher = blake3()

    def parts() -> Iterator[bytes | memoryview]:
        yield header
        for name in order:
            hasher.update(part := array_bytes(tensors[name].read()))
            yield part

    hasher.update(header)
    _replace(output, parts())
    return hasher.digest()


def _replace(output: Path, parts: Iterable[bytes | memoryview]) -> None:
    try:
        output.parent.mkdir(parents=True, exist_ok=True)
        replace_file(output, parts)
    except (OSError, P2PFLError) as error:
        reason = getattr(error.__cause__ or error, "strerror", error)
        raise ExportError(f"{output} cannot be written ({reason}): give another file.") from error
