"""Warns at the end of a run if this site's losses show that the swarm's model fails it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.stages import ADAM_KEY, DRIFT_KEY, conflicting_setting, is_in_force
from p2pfl_torrent.core.loss_history import LossHistory, window_of
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.restart_files import load_losses, save_losses

TOPIC = "failed site"


class LossCheck:
    """Keeps the history of this site's training losses. None of it is sent.

    Attributes:
        end_loss: the mean loss of the current round's last steps, if the round has several and a
            schedule knows their losses. Otherwise the round's loss stands in for it.
    """

    def __init__(self, config: PeerConfig) -> None:
        self._config = config
        self._state_dir = Path(config.storage.state_dir) if config.storage.state_dir else None
        self._history: LossHistory | None = None  # until this process has a loss
        self.end_loss: float | None = None

    def record(self, round: int, loss: float | None) -> None:
        """Add the loss that the program has given for a round. This may wait for the disk."""
        has_one_loss = self.end_loss is None
        end_loss = loss if has_one_loss else self.end_loss
        self.end_loss = None
        if loss is None or end_loss is None or not self._config.bittorrent.enable:
            return
        window = window_of(self._config.federate.total_round_num, has_one_loss=has_one_loss)
        history = self._history or self._load(round)
        self._history = history = history.after(loss, end_loss, window)
        # Saving every round would slow short rounds down. A restart forgets less than a window.
        if self._state_dir is not None and history.rounds % window == 0:
            with suppress(StoreError):  # such as a full disk, which the peer reports
                save_losses(self._state_dir, history)

    def _load(self, round: int) -> LossHistory:
        if self._state_dir is None or round == 1:
            return LossHistory()
        return load_losses(self._state_dir)

    def review(self) -> WarningIssued | None:
        """Return a warning if the last losses are far above those that this site has reached."""
        history = self._history
        if history is None or not history.is_failing:
            return None
        rounds = "round" if len(history.recent) == 1 else f"{len(history.recent)} rounds"
        message = (
            "The swarm's model may fit this site's data badly: its training loss was "
            f"{history.last:.3g} in the last {rounds}, though its own training had once ended "
            f"rounds at {history.lowest:.3g}. Test the model on this site's data. If it is poor, "
            f"{self._remedies()}: see docs/how-to/good-model.md."
        )
        return WarningIssued(TOPIC, message)

    def _remedies(self) -> str:
        config = self._config
        is_corrected = is_in_force(config, DRIFT_KEY) or is_in_force(config, ADAM_KEY)
        remedies = "standardise the inputs at each site"
        if config.federate.min_work < 1:
            remedies += " or raise federate.min_work"
        elif not (is_corrected or conflicting_setting(config, DRIFT_KEY)):
            remedies += f" or set {DRIFT_KEY}: auto"
        return f"tune it at this site, or {remedies} in a new run"
