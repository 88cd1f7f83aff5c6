"""Checks whose weights a swarm begins with: ``federate.start_weights``."""

from __future__ import annotations

from contextlib import suppress

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.joining.swarm_setup import StartWeights
from p2pfl_torrent.peer.local_peer import LocalPeer
from p2pfl_torrent.store import StoreError, load_genesis

SENT_IN_CLEAR = (
    "This peer starts the swarm, so the others get its weights and buffers without masks or noise, "
    "with all that these have learned from your data. To send none, give every site the same "
    "weights, and set federate.start_weights: same."
)


def check_start_weights(local: LocalPeer, genesis: Genesis, own: StartWeights) -> None:
    """Check a swarm's start weights when this peer first joins, and warn if it will reveal its own.

    Raises:
        JoinError: all peers must bring the same weights, and this peer's are not the swarm's.
    """
    with suppress(StoreError):
        if load_genesis(local.state_dir) == genesis:
            return
    terms = genesis.terms
    if terms.start_weights == "same" and own.hash.hex() != genesis.initial_hash:
        raise JoinError(
            f"federate.start_weights is same, but the model's weights differ from those of "
            f"{genesis.creator}, which started the swarm: load the same file at every site, or "
            "build the model after the same torch.manual_seed."
        )
    is_protected = terms.privacy is not None or terms.secure_sums is not None
    is_sender = genesis.creator == local.id and local.config.bittorrent.enable
    if is_protected and is_sender and terms.start_weights == "first":
        local.feed.emit(WarningIssued("start weights", SENT_IN_CLEAR))
