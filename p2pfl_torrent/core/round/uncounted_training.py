"""Decides what becomes of a peer's training until it has counted in the swarm's model.

Each training enters with ``begin``. It leaves when a seal of the swarm's chain counts it, or by
``_give_up``, which tells the user. It has one of these fates:

=============================================  =========  ==========================================
If                                             Status     The peer
=============================================  =========  ==========================================
the round still collects updates               PUBLISHED  publishes its weights
it has trained too slowly for the round        HELD       skips rounds, and hands the weights in
it downloads too slowly to begin any in time   AHEAD      publishes them for the swarm's round
the round has not counted its whole update     CARRIED    adds the missed change to its next update
its chain has lost a fork                      DUE        hands in the chain's weights at once
after an outage, only the last round is left   DUE        hands in the missed change at once
``_why_not_kept`` has a reason                 SETTLED    gives the training up
=============================================  =========  ==========================================

``Lateness`` says whether a round is too late, and ``CarriedChange`` stores changes and adds them.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Set
from contextlib import contextmanager, suppress
from enum import Enum

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.hand_in import Lateness
from p2pfl_torrent.core.lifecycle.hand_in_ahead import MakeUpdate, publish_if_outpaced
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.runtime import TakenState
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.round.carry_over import CarriedChange
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.lost_training import warning_of
from p2pfl_torrent.core.seals.seal import SignedSeal
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.user_events import LossReason, TrainingGivenUp

MOST_IDLE_ROUNDS = 2  # after more without training, a change belongs to weights that are too old
REMEMBERED_UPDATES = 1024  # whose trainings a report can name


class Status(Enum):
    """Where a peer's latest training is."""

    SETTLED = "counted or given up"
    TRAINED = "in the program's weights"
    HELD = "held for a later round"
    PUBLISHED = "published"
    AHEAD = "published for a later round"
    CARRIED = "stored for the next update"
    DUE = "stored, and to be handed in at once"


class UncountedTraining:
    """Owns the training of this peer that the swarm's model lacks.

    Attributes:
        carried: the stored change, which the next update gets in any status.
    """

    def __init__(self, context: Context, life: Lifecycle) -> None:
        self.status = Status.SETTLED
        self.carried = CarriedChange(context)
        self._context = context
        self._plan = context.plan
        self._life = life
        self._sealing = life.machine.sealing
        self._lateness = Lateness(life)
        self._num_chunks = len(context.plan.layout.chunks)
        self._weights: Arrays | None = None  # the program's, while it skips rounds
        self._is_resumed = False
        # Each training is known by its round, and is in one of these places.
        self._in_weights: list[int] = []
        self._in_carried: list[int] = []
        self._in_updates: dict[int, list[int]] = {}  # by the update's round

    @property
    def is_late(self) -> bool:
        """Whether the training to publish is from an earlier round."""
        return self.status in (Status.HELD, Status.DUE)

    def _become(self, status: Status, why: str) -> None:
        if status is self.status:
            return
        self.status = status
        life = self._life
        life.runtime.log(f"round {life.round}: training is {status.value}: {why}")
        # A late update stays marked for its whole round, in which it must not start the deadline.
        if status is not Status.PUBLISHED and life.activity.has_late_weights != self.is_late:
            life.activity.has_late_weights = self.is_late
            life.activity.announce()

    def _rest(self, why: str) -> None:
        self._become(Status.CARRIED if self.carried.is_pending else Status.SETTLED, why)

    # --- before an update is published -------------------------------------------------------

    async def resume(self, round: int) -> None:
        """Take up what has not counted before a restart in this round, unless that is done."""
        if self._is_resumed:
            return
        self._is_resumed = True
        if (left_in := self.carried.resume(round)) is not None:
            self._in_carried = [left_in]
        update = self._life.signed_update(round - 1)
        if update is not None and self._sealing is not None:  # a crash may have ended its round
            counted = self._sealing.receipts.of_missed_round(update, self._sealing.seals.head)
            is_kept = self.carried.is_pending or self.carried.has_update_after(update.round)
            if not (is_kept or self._why_not_kept(round)):
                start = await self._context.storage.base(update)
                await self._settle(update, counted, start, round)
        self._rest("this peer has joined")
        self._expire(round)
        if self._life.signed_update(round) is not None:
            self._become(Status.PUBLISHED, "it was before the restart")

    def begin(self) -> None:
        """Record that the program has trained in this round. A repeated call adds nothing."""
        if self.status in (Status.SETTLED, Status.CARRIED) and self._life.round <= self._life.total:
            self._in_weights = [self._life.round]
            self._become(Status.TRAINED, "the program has called")

    async def publish_ahead(self, make_update: MakeUpdate) -> None:
        """Publish the training for the swarm's round, if this peer cannot begin that in time."""

        async def make(round: int, start: bytes) -> Manifest | None:
            if (manifest := await make_update(round, start)) is not None:
                self._publish(manifest, Status.AHEAD)
            return manifest

        if self.status is Status.TRAINED and self._plan.can_publish_ahead:
            await publish_if_outpaced(self._life, make)

    async def decide_to_skip(self) -> bool:
        """Decide whether to keep the training out of this round, in which it would not count."""
        life = self._life
        if not (life.needs_update and life.can_exchange):
            return False
        # After an interruption, only the round that it finds shows whether the training is stale.
        may_rejoin = not (self._plan.hides_updates or self._was_interrupted)
        if may_rejoin and await life.rejoin():
            why = "this peer's chain has lost a fork"
        elif self.is_late:
            return await self._lateness.is_still_too_late()
        elif await self._lateness.is_too_late():
            why = "the round has gone on without it"
        else:
            return False
        if not self.is_late:
            self._lateness.begin_holding()
            self._become(Status.HELD, why)
        return True

    @contextmanager
    def holding(self, weights: Arrays) -> Iterator[None]:
        """Lend the program's weights for the time in which this peer skips rounds."""
        self._weights = weights
        try:
            yield
        finally:
            self._weights = None

    def published(self, update: Manifest | None) -> None:
        """Record that the exchange begins with this new update, or without one."""
        if update is not None:
            self._publish(update, Status.PUBLISHED)
        else:
            self._stop_holding("this peer has no update")

    def _publish(self, update: Manifest, status: Status) -> None:
        self._in_updates[update.round] = self._in_carried + self._in_weights
        if len(self._in_updates) > REMEMBERED_UPDATES:
            del self._in_updates[min(self._in_updates)]
        self._in_weights = []
        self._clear_carried()
        self._become(status, f"it is in the update of round {update.round}")

    def _stop_holding(self, why: str) -> None:
        if self.status is Status.HELD:
            self._become(Status.TRAINED, why)
        elif self.status is Status.DUE:
            self._become(Status.CARRIED, why)

    def trained_alone(self, *, is_over: bool, is_undone: bool) -> None:
        """Record a call that has found too few members.

        Args:
            is_over: whether its weights and the carried change have become the round's result.
            is_undone: whether the program gets the round's start back instead.
        """
        self._stop_holding("too few members are left")
        if is_undone:
            self._give_up(self._in_weights, "privacy")
        if is_over:
            self._clear_carried()
        if is_undone or is_over:
            self._in_weights = []
            self._rest("this peer has trained alone")

    # --- when a round ends -------------------------------------------------------------------

    async def round_merged(self, close: ev.CloseRound, start: Arrays, *, was_lost: bool) -> None:
        """Keep what a round has not counted. The call cannot be cancelled.

        Args:
            was_lost: whether this peer's update has missed all averages.
        """
        update = self._life.signed_update(close.round)
        if update is not None and self._sealing is not None:
            counted = self._sealing.receipts.of_closed_round(update, close.seal)
            await self._settle(update, counted, start, close.round + 1)
        self._end_round(close.round + 1, was_lost=was_lost)

    async def take_over(
        self, round: int, taken: TakenState, store: Callable[[], Awaitable[None]]
    ) -> None:
        """Store the state of other members, and keep what it lacks. See ``Lifecycle.take_over``."""
        await self.resume(round)
        sealing = self._sealing
        if sealing is None:  # a late update may count in a later round
            await store()
            return self._end_round(taken.round, was_lost=True)
        start = None if self._why_not_kept(taken.round) else await self._open_start(round)
        await store()  # first: after a crash, a change must not be added to the state that has it
        seal = sealing.seals.known.find(taken.seal)
        if seal is not None and seal.round != taken.round - 1:  # the holders may have lied
            seal = None
        winner = seal or sealing.seals.winner
        is_stale = self._was_interrupted and taken.round - round > MOST_IDLE_ROUNDS
        is_stale &= not self.is_late  # ``Lateness`` limits how long weights are held
        if winner and sealing.seals.has_lost_to(winner, self._life.signed_update(round)):
            await self._lose_fork(round, winner, taken, start, is_stale=is_stale)
        else:
            for update in self._updates_between(round, taken.round):
                counted = sealing.receipts.of_missed_round(update, seal)
                await self._settle(update, counted, start, taken.round, is_stale=is_stale)
        return self._end_round(taken.round, was_lost=True)

    def end_run(self, trained_in: int | None = None) -> None:
        """Give up all that is left if the run is over, as after an early stop.

        Args:
            trained_in: the round of a further training, which has found the run over.
        """
        life = self._life
        if life.round <= life.total:
            return
        if trained_in is not None and trained_in <= life.total:
            self._in_weights.append(trained_in)
        self._end_round(life.round, was_lost=False)

    async def _settle(
        self,
        update: Manifest,
        counted: Set[int],
        start: Arrays | None,
        next_round: int,
        *,
        is_stale: bool = False,
    ) -> None:
        """Carry over the chunks of an update that have not counted, or give them up."""
        missed = set(range(self._num_chunks)).difference(counted)
        if not missed:
            return
        rounds = self._trainings_in(update.round)
        reason = self._why_not_kept(next_round, is_stale=is_stale)
        if (
            not reason
            and start
            and await self.carried.add_missed(next_round, update, missed, start)
        ):
            self._in_carried += rounds
        else:
            self._give_up(rounds, reason or "disk", len(missed) / self._num_chunks)

    async def _lose_fork(
        self,
        round: int,
        winner: SignedSeal,
        taken: TakenState,
        start: Arrays | None,
        *,
        is_stale: bool,
    ) -> None:
        """Keep all by which this peer's latest weights differ from those of the winning chain.

        The weights have all that its chain has learned, and a mean of weights counts nothing twice.
        """
        assert self._sealing is not None
        counted_in = self._sealing.seals.last_counted(winner)
        updates = [each for each in self._in_updates if each > counted_in]
        updates = updates or [min(round, self._life.total)]  # a restart has forgotten the others
        rounds = [training for each in updates for training in self._trainings_in(each)]
        reason = self._why_not_kept(taken.round, is_stale=is_stale)
        if reason or not start:
            self._give_up(rounds, reason or "disk")
            return
        if self.status is Status.HELD and self._weights is not None:
            is_kept = await self.carried.add_difference(taken.round, self._weights, taken.arrays)
            rounds += self._in_weights
            self._in_weights = []
        elif (update := self._life.signed_update(round)) is not None:
            is_kept = await self.carried.add_update(taken.round, update, start, taken.arrays)
        else:
            is_kept = await self.carried.add_difference(taken.round, start, taken.arrays)
        if not is_kept:
            self._give_up(rounds, "disk")
            self._rest("it could not be stored")
            return
        self._in_carried += rounds
        # Without a head, only this peer's start was another, and the round waits for its training.
        if self._can_hand_in and (self.is_late or self._sealing.seals.head is not None):
            self._make_due("this peer's chain has lost a fork")

    def _end_round(self, next_round: int, *, was_lost: bool) -> None:
        """Go on to the status in which the next round begins."""
        life = self._life
        if self.is_late and next_round <= life.total:
            return
        self._lateness.note_result(was_lost=was_lost)
        self._give_up(self._in_weights, self._why_not_kept(next_round) or "no update")
        self._in_weights = []
        self._expire(next_round)
        # With a deadline, the others would end the last round before this peer has trained again.
        is_returning = life.was_away or life.live.get(life.machine.local, 0) > life.round
        is_behind = was_lost and is_returning and life.round_terms.has_deadline
        if is_behind and next_round == life.total and self.carried.is_pending and self._can_hand_in:
            self._make_due("only the last round is left")
        else:
            self._rest("the round is over")

    @property
    def _can_hand_in(self) -> bool:
        """Whether a call with samples is running. With overlap, the next training is under way."""
        is_published = self.status is Status.PUBLISHED and not self._is_joining
        return self.is_late or (is_published and not self._plan.terms.overlap)

    def _make_due(self, why: str) -> None:
        self._lateness.begin_holding()
        self._become(Status.DUE, why)

    # --- giving up ---------------------------------------------------------------------------

    def _why_not_kept(self, next_round: int, *, is_stale: bool = False) -> LossReason | None:
        """Return why a change cannot go into an update of this round or a later one.

        A hidden change would add mostly noise, or go into two secure sums. A stale one, from before
        an outage of several rounds, would set the model back.
        """
        if next_round > self._life.total:
            return "no round left"
        if self._plan.hides_updates:
            return "privacy"
        return "outage" if is_stale else None

    @property
    def _was_interrupted(self) -> bool:
        """Whether this peer was stopped, frozen, hung or alone in its round."""
        life = self._life
        return self._is_joining or life.activity.was_interrupted_since(life.opened_at)

    @property
    def _is_joining(self) -> bool:
        return not self._life.round

    def _expire(self, next_round: int) -> None:
        """Give up a carried change for which no round is left, or that no update has taken."""
        is_over = next_round > self._life.total
        if self.carried.is_pending and (is_over or self.carried.age(next_round) > MOST_IDLE_ROUNDS):
            self._give_up(self._in_carried, "no round left" if is_over else "no update")
            self._clear_carried()

    def _give_up(self, rounds: Iterable[int], reason: LossReason, share: float = 1.0) -> None:
        event = TrainingGivenUp(tuple(sorted(set(rounds))), reason, share)
        if not event.rounds:
            return
        self._context.emit(event)
        if share == 1:  # a round's report shows which part of an update has counted
            round = min(max(self._life.round, *event.rounds), self._life.total)
            self._context.emit(warning_of(event, round))

    # --- where the training is ---------------------------------------------------------------

    def _clear_carried(self) -> None:
        self.carried.clear()
        self._in_carried = []

    def _trainings_in(self, round: int) -> list[int]:
        """Return the trainings in a round's update. After a restart, only its own is known."""
        return self._in_updates.get(round, [round])

    def _updates_between(self, round: int, next_round: int) -> list[Manifest]:
        """Return this peer's updates of the rounds that it leaves, also those published ahead."""
        rounds = sorted(each for each in {round, *self._in_updates} if round <= each < next_round)
        return list(filter(None, map(self._life.signed_update, rounds)))

    async def _open_start(self, round: int) -> Arrays | None:
        """Return a round's start, which stays readable; None if its file is missing or damaged."""
        storage = self._context.storage
        if (update := self._life.signed_update(round)) is not None:
            return await storage.base(update)
        with suppress(P2PFLError):
            return storage.checkpoint(round - 1) if storage.has_checkpoint(round - 1) else None
        return None
