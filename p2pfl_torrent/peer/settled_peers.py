"""Keeps track of the peers that have their final model, and stay connected for further sums."""

import atexit
import threading
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.peer.model.network_thread import NetworkThread


@dataclass(frozen=True, slots=True, eq=False)
class _Settled:
    """Such a peer. Nothing here leads to the user's model."""

    network: NetworkThread
    program: threading.Thread
    state_dir: Path


_settled: set[_Settled] = set()


def add_settled(network: NetworkThread, state_dir: Path) -> None:
    """Let a peer stay until its program begins another, or ends."""
    _settled.add(_Settled(network, threading.current_thread(), state_dir.resolve()))
    atexit.unregister(end_all_settled)
    atexit.register(
        end_all_settled
    )  # anew, so that it runs before the handlers that print a last line


def end_settled(state_dir: str) -> None:
    """End those that a new peer of this thread replaces, so that their ports and files are free.

    Args:
        state_dir: the new peer's; empty if it is temporary.
    """
    for peer in list(_settled):
        is_replaced = peer.program is threading.current_thread() or not peer.program.is_alive()
        has_directory = bool(state_dir) and peer.state_dir == Path(state_dir).resolve()
        if is_replaced or has_directory or peer.network.is_ending:
            _end(peer)


def end_all_settled() -> None:
    """End those of all threads."""
    for peer in list(_settled):
        _end(peer)


def _end(peer: _Settled) -> None:
    _settled.discard(peer)
    if not peer.network.is_forked:
        peer.network.finish(lambda: None)
