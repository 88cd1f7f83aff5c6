"""Ends a member's part in its swarm: it hands over the last model, and announces why it leaves."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.membership.statements import Farewell
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.keeper import RecordKeeper
from p2pfl_torrent.core.round_report import (
    TAKEN,
    RoundReport,
    report_without_merging,
    with_scores_after,
)
from p2pfl_torrent.core.user_events import (
    RoundFinished,
)
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.peer.member.arrival import Arrival
from p2pfl_torrent.peer.member.member_rounds import MemberRounds
from p2pfl_torrent.peer.member.privacy_accountant import PrivacyAccountant
from p2pfl_torrent.peer.member.round_reports import RoundReports
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.outputs.departures import (
    describe_farewell,
    farewell_after,
)
from p2pfl_torrent.peer.outputs.error_output import note_farewell
from p2pfl_torrent.peer.outputs.participation import participation
from p2pfl_torrent.peer.outputs.site_tracker import SiteTracker
from p2pfl_torrent.peer.weights.weight_sharing import WeightSharing
from p2pfl_torrent.store import StoreError


@dataclass(frozen=True, slots=True)
class FinalWeights:
    """The swarm's weights when this peer leaves.

    Attributes:
        is_average: whether this peer's last round has averaged anything. If not, the user's model
            may have learned more than these weights.
        has_noise: whether the privacy account covers only these weights.
        check: raises StoreError if the file of the weights is damaged.
    """

    weights: dict[str, Array]
    is_average: bool
    has_noise: bool
    check: Callable[[], None]


class Departure:
    """The last steps of a member. ``finish`` waits for the others, and ``leave`` does not.

    Attributes:
        adopted: the last round's new report, if this peer took the others' model when it left, or
            joined only after the last round.
        final_weights: the swarm's, from ``settle`` or ``leave`` on; None if nothing is exchanged.
        is_apart: as in ``FinalHandover``.
    """

    def __init__(
        self,
        local: LocalPeer,
        stored: StoredSwarm,
        life: Lifecycle,
        membership: MembershipDriver,
        sharing: WeightSharing,
        keeper: RecordKeeper,
        accountant: PrivacyAccountant,
        sites: SiteTracker,
        reports: RoundReports,
        rounds: MemberRounds,
        arrival: Arrival,
    ) -> None:
        self._feed = local.feed
        self._listed_sites = local.config.swarm.sites.values()
        self._plan = stored.plan
        self._checkpoints = stored.checkpoints
        self._life = life
        self._membership = membership
        self._sharing = sharing
        self._keeper = keeper
        self._accountant = accountant
        self._sites = sites
        self._reports = reports
        self._rounds = rounds
        self._arrival = arrival
        self._farewell = Farewell.ENDED  # why this peer leaves, unless the run is over
        self._is_settled = False
        self.is_apart = False
        self.adopted: RoundReport | None = None
        self.final_weights: FinalWeights | None = None

    def note_spent_budget(self) -> None:
        """Record that this peer leaves because its privacy budget allows no further update."""
        self._farewell = Farewell.BUDGET

    async def finish(self) -> None:
        """Upload what the neighbours still need, then leave."""
        if not (self._rounds.is_cancelled or self._is_settled):
            await self._finish_last_round(stays=False)
        if self._rounds.is_cancelled:  # this peer may only be cut off, so the others should wait
            self._farewell = Farewell.STOPPED
        await self.leave()

    async def settle(self) -> None:
        """Do all that may change the final model, but stay a member until ``finish``."""
        await self._finish_last_round(stays=True)
        self._is_settled = True
        self._keep_final_weights()

    async def _finish_last_round(self, *, stays: bool) -> None:
        with self._life.activity.call(Task.WAITING):
            await self._rounds.drain()
        if self._rounds.is_cancelled:
            return
        self._life.end_training()
        has_model = self._arrival.was_finished or self._reports.last is not None
        if self._life.is_networked and has_model:
            with self._life.activity.call(Task.LEAVING, stays=stays):
                overdue = await self._hand_over()
            await self._keeper.complete()
            for event in participation(self._life, self._sites.counts, self._listed_sites, overdue):
                self._feed.emit(event)
        if self._life.round > self._life.total:
            self._sharing.delete_patches()

    async def _hand_over(self) -> set[PeerId]:
        """Stay until the others have finished this peer's last round, and adopt their model.

        Returns:
            As ``FinalHandover.overdue``.
        """
        life = self._life
        signers = self._keeper.record.signers(life.round - 1, life.base_hash)
        handover = life.final_handover(needs_majority=self._plan.needs_majority, signers=signers)
        taken = await handover.run(is_restart=self._arrival.had_final_model)
        self.is_apart = handover.is_apart
        if taken is not None and self._reports.last is not None:
            unscored = with_scores_after(self._reports.last, {})
            self.adopted = replace(unscored, model_hash=taken.base_hash.hex(), attested=True)
        elif self._reports.last is None and not self._arrival.had_final_model:
            self.adopted = self._report_of_latecomer()
        return handover.overdue()

    def _report_of_latecomer(self) -> RoundReport:
        """Return the report of a peer that has downloaded the final model as it joined."""
        life = self._life
        return report_without_merging(
            round=life.total,
            next_round=life.total + 1,
            total_rounds=life.total,
            closed_by=TAKEN,
            members=len(life.live),
            seconds=0.0,
            model_hash=life.base_hash.hex(),
            late=True,
            is_skipped=True,
        )

    async def leave(self, error: BaseException | None = None) -> None:
        """Announce that this peer leaves, and why. Takes two seconds at most."""
        self._reports.release()
        self._sites.leave()
        self._life.set_farewell(self._farewell if error is None else farewell_after(error))
        if not self._is_settled:
            self._keep_final_weights()
        await self._membership.leave()

    def _keep_final_weights(self) -> None:
        if self._life.round and self._life.is_networked:
            with suppress(StoreError):  # after a disk has failed, which the user knows already
                self.final_weights = self._final_weights()
                self._accountant.record_round(self._life.round - 1)

    def report_end(self) -> None:
        """Tell the user whether the others wait for this peer, and which model it has adopted."""
        note_farewell(self._feed.advice.in_text(describe_farewell(self._life)))
        self._life.stop()
        if self.adopted is not None:
            self._feed.emit(RoundFinished(self.adopted))

    def score_adopted(self, score: Callable[[dict[str, Array], RoundReport], RoundReport]) -> None:
        """Replace ``adopted``, if there is such a report, by one with the final model's scores."""
        if self.adopted is not None and self.final_weights is not None:
            self.adopted = score(self.final_weights.weights, self.adopted)

    def _final_weights(self) -> FinalWeights:
        last = self._reports.last
        is_empty = last is not None and (
            last.solo or last.untouched == len(self._plan.layout.chunks)
        )
        return FinalWeights(
            self._rounds.aggregate(),
            is_average=self.adopted is not None or not is_empty,
            has_noise=self._plan.has_noise,
            check=self._checkpoints.map(self._life.round - 1).check,
        )

    @property
    def is_left_alone(self) -> bool:
        """Whether this peer has ended its last round without the others, which its run needs."""
        life = self._life
        needs_others = life.is_networked and life.round_terms.client_num > 1
        if not (needs_others and life.has_common_model) or self.adopted is not None:
            return False
        return self.is_apart or self.was_solo

    @property
    def was_solo(self) -> bool:
        """Whether this peer's last exchange had too few members."""
        return self._reports.last is not None and self._reports.last.solo

    @property
    def has_ended_alone(self) -> bool:
        """Whether the round that it has ended without them was the last one of the run."""
        return self.is_left_alone and self._life.round > self._life.total
