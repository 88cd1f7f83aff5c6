"""Finds the frozen tensors that must travel, because an earlier run has trained them.

The program does not have their values, so leaving them out would lose that training.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.learning.state import array_checksum
from p2pfl_torrent.peer.joining.start_weights import continues_model
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.previous_run import previous_models
from p2pfl_torrent.store.unshared_tensors import load_unshared


def trained_before(config: PeerConfig, frozen: Collection[str]) -> set[str]:
    """Return those of the frozen tensors that the previous run hands on.

    That is all that it has exchanged, except a base that was sent along and never changed.
    """
    if not frozen or not continues_model(config) or config.swarm.newcomer:
        return set()
    previous = Path(config.storage.previous_dir)
    try:
        _, _, arrays = next(previous_models(previous, config.storage.before_round))
    except StoreError:  # reported when the peer takes the model
        return set()
    names = arrays.keys() & frozen
    with suppress(StoreError):  # without the file, a base travels too
        if (unshared := load_unshared(previous)) is not None:
            bases = names & unshared.sent_frozen.keys()
            names -= {n for n in bases if array_checksum(arrays[n]) == unshared.sent_frozen[n]}
    return names


def as_entry(inherited: Collection[str], frozen: Collection[str]) -> str:
    """Return the value of ``INHERITED`` for some of a model's frozen tensors."""
    return f"{sum(1 << bit for bit, name in enumerate(sorted(frozen)) if name in inherited):x}"


def from_entry(entry: str, frozen: Collection[str]) -> set[str]:
    """Undo ``as_entry``. Another peer has written the entry, so it may name no tensor."""
    try:
        bits = int(entry, 16)
    except ValueError:
        return set()
    return {name for bit, name in enumerate(sorted(frozen)) if bits >> bit & 1}
