"""What the schedules of `attach` and the callbacks need from a peer to resume a training."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl_torrent.core.program.resumption import KeptTraining
from p2pfl_torrent.core.program.step_plan import PlanHistory
from p2pfl_torrent.peer.joining.site_return import Program
from p2pfl_torrent.peer.restart import CheckpointRound
from p2pfl_torrent.peer.site_parts import SiteCall, SiteParts, ask_first_rank, call_directly
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.restart_files import load_plans, save_plans


class RestartLink:
    """A schedule's access to what its site has kept from earlier starts. Not for users' programs.

    Every rank makes the same calls, and gets the same answers.

    Args:
        parts: None at ranks other than 0.
    """

    def __init__(self, parts: SiteParts | None, call: SiteCall = call_directly) -> None:
        self._parts = parts
        self._call = call

    def describe_program(
        self,
        program: Program,
        steps: int,
        checkpoint_round: CheckpointRound,
    ) -> None:
        """Tell a peer that has not joined yet what the program is about to train.

        Args:
            steps: of all rounds.
        """
        if (parts := self._parts) is not None:
            parts.restart.expect_checkpoint(checkpoint_round)
            parts.runner.expect_program(program, steps)

    def kept_training(self) -> KeptTraining:
        """As ``Restart.kept_training``."""
        return self._ask(lambda parts: parts.restart.kept_training(), KeptTraining)

    def has_unfinished(self, round: int) -> bool:
        """As ``Restart.has_unfinished``."""
        return self._ask(lambda parts: parts.restart.has_unfinished(round), bool)

    def follows_checkpoint(self, round: int) -> bool:
        """As ``Restart.follows_checkpoint``."""
        return self._ask(lambda parts: parts.restart.follows_checkpoint(round), bool)

    def resume_unfinished(self) -> None:
        """As ``Restart.resume_unfinished``."""
        self._ask(lambda parts: parts.restart.resume_unfinished(), None)

    def load_plans(self) -> PlanHistory | None:
        """Return the plans of this site's earlier starts, if its state directory has any."""

        def load(parts: SiteParts) -> PlanHistory | None:
            state_dir = parts.runner.state_dir
            return None if state_dir is None else load_plans(state_dir)

        return self._ask(load, PlanHistory | None)

    def save_plans(self, history: PlanHistory) -> None:
        """Keep the plans for the next start."""
        if (state_dir := self.state_dir) is not None:
            with suppress(StoreError):  # such as a full disk, which the peer reports
                save_plans(state_dir, history)

    @property
    def state_dir(self) -> Path | None:
        """The running peer's state directory, also a temporary one; None at a further rank."""
        parts = self._parts
        return None if parts is None else parts.runner.state_dir

    def _ask[T](self, function: Callable[[SiteParts], T], kind: Any) -> T:
        return ask_first_rank(self._parts, self._call, "attach", function, kind)
