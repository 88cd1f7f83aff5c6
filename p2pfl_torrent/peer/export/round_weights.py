"""Gives an application the weights of the last round, from a running peer or a state directory.

Both come from a mapped checkpoint, and never from the model. A checkpoint appears whole, is never
written again, and stays readable when it is deleted. So a reader needs no lock.
"""

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl_torrent.core.model.tensors import ModelSpec, model_hash
from p2pfl_torrent.core.record.entries import Entry, weights_spec
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.state_dicts import ModelOutline, state_dict_for, to_state_dict
from p2pfl_torrent.peer.export.model_record import own_entries
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.checkpoints import (
    MappedWeights,
    RoundResult,
    checkpoint_files,
    map_checkpoint,
)
from p2pfl_torrent.store.stored_model import load_spec
from p2pfl_torrent.store.unshared_tensors import load_unshared


class CommonWeights:
    """The weights with which a round has ended. They never change, and any thread may read them.

    The object keeps the round's file open, so its space on the disk is freed when you drop it.

    Attributes:
        round: that round; 0 for the weights with which the swarm starts.
        model_hash: as in the round's report. Compare it to notice new weights: a round without data
            changes nothing, and a peer may replace its last round's weights when it leaves.
        is_common: False if only this site has these weights: in a mode without a common model, with
            ``bittorrent.enable: false``, and after a last round in which it was alone.
        unshared: the names of the model's tensors that are not exchanged, such as frozen ones.
    """

    def __init__(self, result: RoundResult, outline: ModelOutline, *, is_common: bool) -> None:
        self._weights = result.weights
        self._spec = weights_spec(result.weights.spec)
        self._outline = outline
        exchanged = {tensor.name for tensor in self._spec.tensors}.union(dict(self._spec.aliases))
        self.round = result.round
        self.model_hash = result.model_hash.hex()
        self.is_common = is_common
        self.unshared = tuple(name for name in outline.names if name not in exchanged)

    def __repr__(self) -> str:
        return f"<CommonWeights of round {self.round}, model {self.model_hash[:8]}>"

    def state_dict(self, model: Module | None = None) -> dict[str, Any]:
        """Return a new copy of the weights, on the CPU, for ``load_state_dict``.

        It has the exchanged tensors, with all names of tied ones, and without the prefixes of
        wrappers such as ``torch.compile``.

        Args:
            model: the model that will load the result. The result then has that model's names,
                and its own values for all that is not exchanged. It is not changed.

        Raises:
            ConfigError: ``model`` lacks an exchanged tensor.
            P2PFLError: the round's file is damaged.
        """
        self._weights.check()
        tensors = to_state_dict(self._spec, self._weights.arrays, self._outline)
        return tensors if model is None else state_dict_for(model, tensors)


def weights_of_result(
    result: RoundResult, genesis: Genesis, outline: ModelOutline
) -> CommonWeights:
    """Return the weights of a round's result in a swarm."""
    has_common_model = MODES[genesis.terms.mode].has_common_model
    is_common = result.round == 0 or (has_common_model and not result.is_solo)
    return CommonWeights(result, outline, is_common=is_common)


def read_common_weights(state_dir: str | os.PathLike[str]) -> CommonWeights | None:
    """Return the weights of the last round in a state directory; None if it has none.

    It needs no peer and no network, and changes no file. A peer may be using the directory, in this
    process or in another. Each call reads the weights once, to check them.

    Raises:
        P2PFLError: the directory is damaged, or cannot be read.
    """
    directory = Path(state_dir).expanduser()
    files = checkpoint_files(directory)
    while files:
        try:
            return _read(directory, files)
        except StoreError:
            listed = files
            files = checkpoint_files(directory)
            if files == listed:  # otherwise a running peer has gone on meanwhile
                raise
    return None


def _read(state_dir: Path, files: Mapping[int, Path]) -> CommonWeights:
    genesis = load_genesis(state_dir)
    spec = load_spec(state_dir)
    if genesis is None or spec is None:
        raise StoreError(
            f"{state_dir} does not describe its model, as if an earlier version had written it: "
            "start its peer once, or use `p2pfl-torrent export`."
        )
    spec.validate()
    unshared = load_unshared(state_dir)
    outline = ModelOutline()
    if unshared is not None:
        names = tuple(tensor.name for tensor in unshared.tensors)
        outline = ModelOutline(names, frozenset(unshared.sent_complex))
    return weights_of_result(_last_result(state_dir, genesis, spec, files), genesis, outline)


def _last_result(
    state_dir: Path, genesis: Genesis, spec: ModelSpec, files: Mapping[int, Path]
) -> RoundResult:
    """Return the last checkpoint that this site has signed, or else the newest one.

    A newer file belongs to a round that is not finished. The database knows that too, but a peer
    that is starting must find it unlocked.
    """
    entry = next((each for each in own_entries(state_dir, genesis) if each.round in files), None)
    round = max(files) if entry is None else entry.round
    weights = map_checkpoint(files[round], spec)
    if entry is not None:
        return _checked(round, weights, entry.model_hash, is_solo=_is_solo(entry))
    if round == 0:
        return _checked(round, weights, bytes.fromhex(genesis.initial_hash), is_solo=False)
    return RoundResult(round, model_hash(spec, weights.arrays), weights, is_solo=False)


def _checked(round: int, weights: MappedWeights, expected: bytes, *, is_solo: bool) -> RoundResult:
    weights = replace(weights, expected=expected)
    weights.check()
    return RoundResult(round, expected, weights, is_solo)


def _is_solo(entry: Entry) -> bool:
    """Whether the signer has changed the model in a round in which no update has counted."""
    return not entry.counted and entry.start_hash not in (b"", entry.model_hash)
