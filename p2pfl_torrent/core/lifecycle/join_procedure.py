"""Brings a peer that has found its swarm into its first round."""

from collections.abc import Callable

from p2pfl_torrent.core.errors import JoinError, P2PFLError
from p2pfl_torrent.core.exchange.sampling import draw_members
from p2pfl_torrent.core.exchange.waiting import REUNION_SECONDS, Reason
from p2pfl_torrent.core.lifecycle.gathering import PAUSE, REMINDER, Gatherer, Gathering, Step
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import ASK_PATIENCE
from p2pfl_torrent.core.lifecycle.runtime import OwnState


class JoinProcedure:
    """Resumes the round that this peer was in, joins the others in theirs, or begins one with them.

    Args:
        own: the weights that this peer has stored; None if there are none.
        damage: the error if its stored weights are damaged. Other members may still have them.
        has_bootstrap: whether this peer has addresses at which to look for other members.
        has_joined_before: whether an earlier start of this peer was in the swarm.
        on_round_known: gets the swarm's round, or 0, before this peer reports a wait or a round.
            It may be called several times.
    """

    def __init__(
        self,
        life: Lifecycle,
        own: OwnState | None,
        damage: P2PFLError | None = None,
        *,
        has_bootstrap: bool,
        has_joined_before: bool = False,
        on_round_known: Callable[[int], None] = lambda round: None,
    ) -> None:
        self._life = life
        self._runtime = life.runtime
        self._readiness = life.readiness
        self._own = own
        self._damage = damage
        self._has_bootstrap = has_bootstrap
        self._has_joined_before = has_joined_before
        self._on_round_known = on_round_known
        self._has_announced_catching_up = False
        self._was_ready = False  # before the others began, so that they count on this peer

    async def run(self) -> None:
        """Return when this peer has begun a round.

        Raises:
            JoinError: too few members came in time, or none of them provided the needed weights.
            P2PFLError: ``damage``, if no other member can provide the weights.
        """
        life = self._life
        if not life.is_networked:
            self._report_round()
            return await self._begin_alone()
        if self._own is not None and self._own.round > life.total:
            self._report_round()
            return self._resume(self._own)
        await self._doubt_many_deaths()
        gatherer = life.gatherer(life.pace.longest_wait(Reason.MEMBERS))
        gatherer.on_asked = self._report_round
        gatherer.has_joined_before = self._has_joined_before or life.pace.absences.is_restored
        while (step := await self._next_step(gatherer)) is Step.WAIT:
            await self._use_waiting_time(gatherer)
        if step is Step.GIVE_UP:
            raise self._damage or JoinError(self._too_few(gatherer))
        if self._own is None and self._resumes_own_first_round(gatherer.furthest):
            self._own = await self._runtime.fetch_initial_state(gatherer.until)
        if self._own is not None and self._keeps_position(gatherer.furthest):
            self._readiness.resume(self._own.round, gatherer.furthest)
            return self._begin(self._own)
        if step is Step.TAKE_OVER:
            return await self._take_over(gatherer.furthest, is_expected=gatherer.is_restart)
        assert self._own is not None  # only a peer with weights resumes
        return self._resume(self._own)

    def _report_round(self, furthest: int = 0) -> None:
        """Pass on the round of the others or, if they are in none, the one that is resumed."""
        self._on_round_known(furthest or (self._own_round if self._own_round > 1 else 0))

    async def _doubt_many_deaths(self) -> None:
        """Wait briefly if most former members count as dead: the rest may have been cut off."""
        pace = self._life.pace
        until = self._runtime.now() + REUNION_SECONDS
        while not pace.terms.has_deadline and self._runtime.now() < until:
            if not 0 < len(self._runtime.others()) < pace.absences.num_dead():
                return
            await self._runtime.sleep(PAUSE)

    @property
    def _own_round(self) -> int:
        """The round for which this peer has the start weights; 0 if it has none."""
        return 0 if self._own is None else self._own.round

    async def _next_step(self, gatherer: Gatherer) -> Step:
        """Decide whether to resume, to take over the others' weights, to wait or to give up."""
        step = await gatherer.next_step(self._own_round)
        # A member that has begun the round had seen enough others, even if it has left again.
        if step is Step.BEGIN or (step is Step.WAIT and self._has_leaver_begun()):
            step = await self._begin_together(gatherer, self._own_round)
        if step is Step.TAKE_OVER and self._was_not_needed(gatherer.furthest - 1):
            step = Step.RESUME
        # Damaged weights must come from another member, and this peer has nowhere to look for one.
        is_hopeless = self._damage is not None and not self._has_bootstrap
        return Step.GIVE_UP if step is Step.WAIT and is_hopeless else step

    def _has_leaver_begun(self) -> bool:
        return (
            self._own is not None
            and self._own.round in self._life.membership.left_at_start.values()
        )

    def _was_not_needed(self, round: int) -> bool:
        """Whether the others have finished this peer's first round because it is not drawn."""
        is_first = self._was_ready and round == self._own_round
        state = self._life.machine.state
        draw = draw_members(state.terms, round, state.joined) if is_first else None
        return draw is not None and state.local not in draw.drawn

    async def _use_waiting_time(self, gatherer: Gatherer) -> None:
        """Become ready for a round if that is possible now. Otherwise pause."""
        if gatherer.is_restart:
            self._announce_catching_up(gatherer.here(self._own_round))
        has_never_trained = self._own is None and self._damage is None
        if has_never_trained and not gatherer.here(self._own_round).is_restart:
            self._own = await self._runtime.fetch_initial_state(gatherer.until)
            if self._own is not None:
                self._runtime.set_ready(self._own.round)
                self._was_ready = True
                return
        await gatherer.pause()

    async def _begin_alone(self) -> None:
        if self._damage is not None:
            raise self._damage
        own = self._own or await self._runtime.fetch_initial_state(self._runtime.now())
        assert own is not None  # without a network, the user provides the weights
        self._resume(own)

    def _resume(self, own: OwnState) -> None:
        self._runtime.set_ready(own.round)
        self._begin(own)

    def _begin(self, own: OwnState) -> None:
        self._life.begin(own.round, own.base_hash, caught_up=own.is_taken)

    def _announce_catching_up(self, gathering: Gathering) -> None:
        """Become ready for the round in which the others restart, if that is a later one.

        They begin it when all peers are ready, and only then can this peer download its weights.
        """
        ahead = [round for round in gathering.ready if round > max(1, gathering.own)]
        if ahead and not self._has_announced_catching_up:
            self._has_announced_catching_up = True
            self._runtime.set_ready(min(ahead))

    async def _begin_together(self, gatherer: Gatherer, own_round: int) -> Step:
        """Wait until all peers that are online are ready and connected, and return the next step.

        Members that were cut off from this peer may have finished rounds in the meantime.
        """
        had_others = bool(self._runtime.others())
        self._runtime.set_ready(own_round)
        self._was_ready = True
        await gatherer.until_known(own_round)
        until = self._runtime.now() + self._life.patience.edges
        await gatherer.until_ready(until)
        await self._runtime.open_edges(until)
        until = self._runtime.now() + max(self._life.patience.members, ASK_PATIENCE)
        if await gatherer.ask_again(own_round, until) > own_round:
            return Step.TAKE_OVER
        # Records can be those of members that have finished the run and left.
        is_deserted = had_others and not self._runtime.others() and not self._has_leaver_begun()
        return Step.WAIT if is_deserted else Step.RESUME

    async def _take_over(self, furthest: int, *, is_expected: bool) -> None:
        """Download the weights of the current round from other members, and begin it.

        Args:
            furthest: the round that a quorum of the others has reached.
            is_expected: whether the others wait for this peer's update already in that round.
                Otherwise they do from the next one on.
        """
        patience = self._life.round_terms.join_timeout
        if is_expected:
            self._runtime.set_ready(furthest)
        began = self._runtime.now()

        def announce_if_stuck() -> None:
            # Members that start again in round 1 provide no weights until this peer is ready too.
            nonlocal is_expected
            if furthest == 1 and not is_expected and self._runtime.now() > began + REMINDER:
                is_expected = True
                self._runtime.set_ready(furthest)

        # Members that are ahead may just have left. This peer must not repeat a finished round.
        at_least = max(1, min(self._own_round, furthest))
        taken = await self._life.catch_up.take(at_least, patience, announce_if_stuck)
        if taken is None:
            raise JoinError(
                "The run is under way, but no member gave the weights of its current round within "
                f"{patience:g} s; try again, or enter through another member."
            )
        expected_in = furthest if is_expected else 0
        self._readiness.join(taken.round + taken.behind, expected_in, was_ready=self._was_ready)
        await self._life.take_over(taken, self._own_round if self._own_round < taken.round else 0)

    def _keeps_position(self, furthest: int) -> bool:
        """Whether this peer resumes its round as if it had never been away.

        The others may still need its update of the round before. Where each peer has a model of its
        own, some of them may also be a round ahead.
        """
        lead = 0 if self._life.has_common_model else 1
        is_near = 0 < furthest <= self._own_round + lead
        return is_near and self._readiness.is_awaited_back(self._own_round)

    def _resumes_own_first_round(self, furthest: int) -> bool:
        """Whether this peer has a model of its own, and has restarted before it had stored any."""
        life = self._life
        was_member = life.pace.absences.is_restored and self._damage is None
        return was_member and furthest <= 2 and not life.has_common_model

    def _too_few(self, gatherer: Gatherer) -> str:
        """The message of the JoinError when too few members came in time."""
        within = f"within {self._life.round_terms.join_timeout:g} s (federate.join_timeout)"
        if self._own is None:
            return (
                f"Nobody gave the weights that the swarm begins with {within}: see that another "
                "member runs, and start this peer again."
            )
        return (
            f"Only {gatherer.here(1).here} of {gatherer.needed} members came {within}; start the "
            "others, or lower federate.client_num on every peer."
        )
