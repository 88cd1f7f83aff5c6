"""Writes the model in a state directory as a safetensors file for other programs."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.core.errors import P2PFLError, quoted
from p2pfl_torrent.core.model.chunking import safetensors_header
from p2pfl_torrent.core.model.control_variates import CONTROL_SUFFIX
from p2pfl_torrent.core.model.server_optimizers import STATE_SUFFIXES
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec, TensorSpec, array_bytes
from p2pfl_torrent.core.shared_metrics import (
    BEST_ROUND,
    BEST_VALUE,
    MEANS,
    MetricTerms,
    read_standing,
)
from p2pfl_torrent.store import check_format, load_genesis, replace_file
from p2pfl_torrent.store.checkpoints import checkpoint_files, read_checkpoint
from p2pfl_torrent.store.database import recorded_hash
from p2pfl_torrent.store.stored_model import load_spec, spec_of_file

ADAPTER_FILE = "adapter_model.safetensors"  # the name under which PEFT looks for an adapter

# PEFT saves an adapter's tensors without the adapter's name, and adds that name when it loads them.
_ADAPTER_NAME = re.compile(
    r"\.modules_to_save\.default(?=\.)|(?<=\.lora_magnitude_vector)\.default\.weight$"
    r"|\.default(?=\.|$)"
)


class ExportError(P2PFLError):
    """The model cannot be exported; the message says what to do."""


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """What was written.

    Attributes:
        round: the round that ended with this model.
        has_tied_names: False if an earlier version wrote the directory, which did not record them.
    """

    round: int
    has_tied_names: bool


def export_model(
    state_dir: Path, output: Path, *, best: bool = False, prefix: str = ""
) -> ExportedModel:
    """Write the model of the last round, or of the best one. The peer may be running.

    Args:
        prefix: write only the tensors whose names begin with this, and leave it out of the names.

    Raises:
        P2PFLError: there is no such model, it is damaged, or the output cannot be written.
    """
    check_format(state_dir)
    genesis, files = load_genesis(state_dir), checkpoint_files(state_dir)
    if genesis is None or not files:
        raise ExportError(
            f"{state_dir} holds no model: give the storage.state_dir of a peer that has trained."
        )
    round = max(files)
    if not round:
        raise ExportError(f"The peer of {state_dir} has finished no round: export when it has.")
    stored = load_spec(state_dir)
    spec = stored or spec_of_file(files[round])
    spec.validate()

    def read(round: int) -> Arrays:
        expected = None if stored is None else recorded_hash(state_dir, round)
        return read_checkpoint(files[round], spec, expected)

    arrays = read(round)
    if best:
        round = _best_round(genesis.terms.metrics, round, arrays, files)
        arrays = read(round)
    tensors = _by_exported_name(spec, prefix, is_adapter=output.name == ADAPTER_FILE)
    shapes = {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}
    header, order = safetensors_header(shapes, {"format": "pt"})
    try:
        output.parent.mkdir(parents=True, exist_ok=True)
        replace_file(output, [header, *(array_bytes(arrays[tensors[name].name]) for name in order)])
    except (OSError, P2PFLError) as error:
        reason = getattr(error.__cause__ or error, "strerror", error)
        raise ExportError(f"{output} cannot be written ({reason}): give another file.") from error
    return ExportedModel(round, has_tied_names=stored is not None)


def _best_round(terms: MetricTerms | None, last: int, state: Arrays, kept: Collection[int]) -> int:
    best = None if terms is None else read_standing(terms, last, state).best_round
    if best is None:
        raise ExportError("This run has scored no round by a federate.best_metric: omit --best.")
    if best not in kept:
        raise ExportError(
            f"The best round is {best}, which this peer has missed: export it at another site."
        )
    return best


def _by_exported_name(spec: ModelSpec, prefix: str, *, is_adapter: bool) -> dict[str, TensorSpec]:
    """Return the model's tensors under all their names, without the swarm's own state."""
    tensors = {tensor.name: tensor for tensor in spec.tensors}
    added = {name + suffix for name in tensors for suffix in (CONTROL_SUFFIX, *STATE_SUFFIXES)}
    added |= {MEANS, BEST_VALUE, BEST_ROUND}
    tensors |= {alias: tensors[name] for alias, name in spec.aliases}
    prefix = f"{prefix.removesuffix('.')}." if prefix else ""
    found = {
        name.removeprefix(prefix): tensor
        for name, tensor in tensors.items()
        if name not in added and name.startswith(prefix)
    }
    if not found:
        raise ExportError(
            f"No tensor's name begins with {quoted(prefix)}: the first is {next(iter(tensors))!r}."
        )
    if not is_adapter:
        return found
    adapter = {_ADAPTER_NAME.sub("", n): t for n, t in found.items() if _ADAPTER_NAME.search(n)}
    if not adapter:
        raise ExportError(
            "The model has no PEFT adapter named 'default': give the file another name."
        )
    # Other tensors, such as trained biases, belong to the adapter unless the base travelled, too.
    has_base = any(name.endswith(".base_layer.weight") for name in found)
    others = {} if has_base else {n: t for n, t in found.items() if not _ADAPTER_NAME.search(n)}
    return adapter | others
