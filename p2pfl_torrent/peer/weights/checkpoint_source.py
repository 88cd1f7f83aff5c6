"""Answers other members' requests for this peer's round and weights."""

from __future__ import annotations

from p2pfl_torrent.core.exchange.state_votes import Derivation
from p2pfl_torrent.core.round.round_runner import RoundRunner
from p2pfl_torrent.peer.local.base_models import BaseModels
from p2pfl_torrent.store import Checkpoints
from p2pfl_torrent.system.files import open_file


class CheckpointSource:
    """Answers for this peer's round, and serves earlier versions; see ``StateSource``.

    Attributes:
        bytes_sent: total of all checkpoints.
    """

    def __init__(self, rounds: RoundRunner, checkpoints: Checkpoints, bases: BaseModels) -> None:
        self._rounds = rounds
        self._bases = bases
        self._checkpoints = checkpoints
        self.bytes_sent = 0

    def current_state(self) -> tuple[int, bytes, int] | None:
        """Return the current round, the hash of its start weights, and the checkpoint's bytes.

        None while this peer waits for members, because there is no round that others could join.
        """
        if self._rounds.life.is_waiting:
            return None
        round = self._rounds.round
        size = self._checkpoint_size(max(0, round - 1))
        if size is None and round:
            return None
        return round, self._rounds.base_hash, size or 0  # a restarted peer has no first weights

    def kept_state(self, base_hash: bytes) -> tuple[int, int] | None:
        """Return (round, bytes) of earlier start weights; None if they are not stored."""
        saved_round = self._bases.round_of(base_hash)
        size = None if saved_round is None else self._checkpoint_size(saved_round)
        return None if saved_round is None or size is None else (saved_round + 1, size)

    def derivation(self, round: int) -> Derivation | None:
        """Return how this peer got the model of a recent round; None if it has not merged it."""
        return self._rounds.life.derivations.get(round)

    def _checkpoint_size(self, round: int) -> int | None:
        """Return the size of a round's checkpoint in bytes; None if it does not exist."""
        try:
            return self._checkpoints.path(round).stat().st_size
        except OSError:
            return None

    def read_state(self, round: int, offset: int, size: int) -> bytes:
        """Read bytes of the checkpoint that a round starts from."""
        with open_file(self._checkpoints.path(max(0, round - 1))) as file:
            file.seek(offset)
            data = file.read(size)
        self.bytes_sent += len(data)
        return data
