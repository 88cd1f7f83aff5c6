"""Keeps the account of this peer's privacy loss, and holds it within the budget."""

from dataclasses import replace

import msgspec

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.round_report import TAKEN, PrivacyLoss, RoundReport
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.disk_writer import DiskWriter
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.store import load_account, save_account
from p2pfl_torrent.wording import in_rounds


class PrivacyAccountant:
    """Counts this peer's updates with noise. In a swarm without noise it does nothing.

    Raises:
        StoreError: the stored account cannot be read.
    """

    def __init__(self, local: LocalPeer, plan: Plan, disk_writer: DiskWriter) -> None:
        privacy = local.config.privacy
        self._noise = privacy.noise_multiplier
        self._delta = privacy.delta
        self._max_epsilon = privacy.max_epsilon
        self._swarm = plan.swarm.hex()
        self._state_dir = local.state_dir
        self._emit = local.feed.emit
        self._disk_writer = disk_writer
        self._account = load_account(local.state_dir) if self._noise else PrivacyAccount(0, 0.0)
        self._is_resumed = False
        self._first_round = 0  # since this start, until a round is finished

    async def resume(self, round: int, finished: int) -> None:
        """Count an update for each round between the account's last one and ``round``.

        An account from a backup looks like that of a site that was away.

        Args:
            finished: the last round that the state directory has.
        """
        if self._noise:
            first = self._account.last_round(self._swarm, finished) + 1
            await self._disk_writer.run_in_thread(self._count, max(0, round - first), round - 1)
            self._warn_of(range(first, round))
            self._is_resumed, self._first_round = True, round

    def review(self, report: RoundReport) -> RoundReport:
        """Add the privacy loss to the report of a round."""
        if self._first_round and not (report.underway or report.solo):
            if report.closed_by == TAKEN:  # the others were ahead, and this site may have been too
                skipped = range(self._first_round, report.next_round)
                self._count(len(skipped), skipped[-1])
                self._warn_of(skipped)
            self._first_round = 0
        return replace(report, privacy=self.loss())

    def _warn_of(self, unknown: range) -> None:
        if unknown:
            message = (
                f"The privacy account does not show what this site sent {in_rounds(unknown)}, so "
                "epsilon counts an update for each round. It is too high only if none was sent."
            )
            self._emit(WarningIssued("privacy account", message))

    def record_round(self, round: int) -> None:
        """Store that this peer has sent no other updates than the counted ones up to a round."""
        if self._is_resumed and round > self._account.round:
            self._count(0, round)

    def allows_update(self, round: int) -> bool:
        """Whether epsilon stays within ``privacy.max_epsilon`` with the update of a round."""
        return self._account.round >= round or self._allows_another_update()

    def _allows_another_update(self) -> bool:
        if not self._max_epsilon:
            return True
        account = self._account.with_update(self._noise)
        return account.epsilon(self._delta) <= self._max_epsilon

    async def count_update(self, round: int) -> None:
        """Enter the update of a round into the stored account; UpdateError beyond the budget."""
        if not self._allows_another_update():
            raise UpdateError(
                "Another update would exceed privacy.max_epsilon, so this one was not shared: end "
                "the loop when peer.rounds() ends, or raise the limit."
            )
        if self._noise:
            await self._disk_writer.run_in_thread(self._count, 1, round)

    def _count(self, updates: int, round: int) -> None:
        account = self._account.with_update(self._noise, updates)
        round = max(round, account.last_round(self._swarm, 0))
        account = msgspec.structs.replace(account, swarm=self._swarm, round=round)
        save_account(self._state_dir, account)
        self._account = account

    def loss(self) -> PrivacyLoss | None:
        """Return the privacy loss so far; None without noise."""
        if not self._noise:
            return None
        return PrivacyLoss(
            epsilon=self._account.epsilon(self._delta),
            record_epsilon=self._account.epsilon(self._delta, sensitivity=2.0),
            delta=self._delta,
            updates=self._account.updates,
        )
