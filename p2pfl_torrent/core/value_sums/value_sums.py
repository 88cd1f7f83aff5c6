"""All sums of values that one peer makes, and the results that it keeps for other members."""

import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError, SumError
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.waiting import Goal, transfer_seconds
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.membership.requests import Requests
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ScoresShown, WarningIssued
from p2pfl_torrent.core.value_sums import exact
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.attendance import SumAttendance
from p2pfl_torrent.core.value_sums.call import MAX_UNDERWAY, SumCall
from p2pfl_torrent.core.value_sums.masking import Masker, Masking
from p2pfl_torrent.core.value_sums.matching import OwnCall
from p2pfl_torrent.core.value_sums.origins import Fingerprint, Origin
from p2pfl_torrent.core.value_sums.places import Place, Places
from p2pfl_torrent.core.value_sums.stage_sums import MAX_SKIPPED, StageSums
from p2pfl_torrent.core.value_sums.warnings import (
    check_fields,
    describe_failure,
    left_out_warning,
    missing_warning,
    result_warnings,
)

MASKED_BYTES = 24  # of one value in a message, at most
KEPT_ROUNDS = 16  # for which the results of sums inside the loop are kept, for slow members


class SumStorage(Protocol):
    """What a peer keeps of its sums, also across a restart."""

    def places(self, start: Place) -> list[Place]:
        """Return the places with a result in the stage that begins at ``start``, sorted."""
        ...

    def result(self, place: Place) -> bytes | None:
        """Return an encoded result; None if there is none, or it is damaged."""
        ...

    def bound_to(self, place: Place) -> tuple[PeerId, ...]:
        """Return the owners that ``bind`` has stored; P2PFLError if that is damaged."""
        ...

    async def keep(self, place: Place, result: bytes, oldest_round: int) -> None:
        """Store an encoded result, and delete what is stored of earlier rounds of the loop."""
        ...

    async def bind(self, place: Place, owners: tuple[PeerId, ...]) -> None:
        """Store durably the only owners whose sum this member may help to unmask."""
        ...


class ValueSums:
    """Makes a peer's sums, and answers the requests of other members.

    Args:
        masking: None without secure sums.
        secret: the key of this peer's fingerprints; the same after a restart.

    Attributes:
        places: must be told where the user's program is.
    """

    def __init__(
        self,
        life: Lifecycle,
        exchange: ExchangeState,
        requests: Requests,
        storage: SumStorage,
        masking: Masking | None,
        secret: bytes,
    ) -> None:
        self.places = Places(self._end_stage)
        self._secret = secret
        self._stage: StageSums | None = None  # of the current stage, from its first sum on
        self._recent: dict[Place, StageSums] = {}  # by the first place of each stage
        self._life = life
        self._exchange = exchange
        self._requests = requests
        self._storage = storage
        self._masking = masking
        self._local = life.local
        terms = life.round_terms
        self._least = min(terms.min_members, terms.client_num) if life.is_networked else 1
        self._call: SumCall | None = None
        self._offered: dict[Place, set[Fingerprint]] = {}  # only for the latest place
        self._has_trained = False  # whether this process has joined before the end of the run
        # The round and the live members of the last sum outside the loop.
        self._last_seen: tuple[int, frozenset[PeerId]] = -1, frozenset()

    def joined(self) -> None:
        """Record that this peer has joined, before its program makes any call."""
        self.places.joined(self._life.round)
        self._has_trained = self._life.round <= self._life.total

    async def sum(
        self,
        arrays: exact.NamedArrays,
        shown: Mapping[str, float],
        origin: Origin,
        labels: Mapping[str, bytes],
        is_checked: bool = True,
    ) -> m.Result:
        """Return the sum of all members' arrays. A cancelled call may be repeated.

        Inside the loop, a sum with too few members has only this peer's values, and warns.

        Args:
            labels: a hash of the labels of each array that has any.
            is_checked: if not, a result that has failed or lacks members is left to the caller.

        Raises:
            SumError: the arrays cannot be summed, which does not count as a call. Or they differ
                from those of most members, or too few members took part.
        """
        self._check_settings()
        call = OwnCall(self._local, self._secret, origin, arrays, labels, shown)
        stage = self._stage or self._begin_stage()
        found = stage.find(call, self.places.next)
        if not found or (result := self._stored(found)) is None:
            with self._life.activity.call(Task.WAITING):
                result = await self._next_result(call, stage)
        place = result.place
        was_stored = stage.claim(call, result)
        self.places.count_sum(place)
        if not place.is_in_loop:
            self._last_seen = place.round, frozenset(self._life.live)
        check_fields(call.fields, result)
        is_repeated = was_stored and place.is_in_loop and place.round == self.places.repeated_round
        problem = ""
        if result.is_failed:
            problem = describe_failure(call, result, self._least)
        elif is_repeated and not call.is_in(place, result.calls):
            problem = "the round is repeated"
        if problem and not is_checked:
            return replace(result, is_failed=True)
        if problem:
            result = self._fail(call, place, problem)
        else:
            missing = missing_warning(self._local, call, result) if is_checked else None
            for warning in filter(None, (missing, *result_warnings(self._local, call, result))):
                self._life.runtime.emit(warning)
        for member, scores in result.shown.items():
            if finite := {name: value for name, value in scores.items() if math.isfinite(value)}:
                self._life.runtime.emit(ScoresShown(member, max(0, place.round - 1), finite))
        return result

    def _check_settings(self) -> None:
        privacy = self._exchange.terms.privacy
        if privacy is not None and privacy.noise_multiplier:
            raise SumError(
                "A sum is exact, so the epsilon of privacy.noise_multiplier would not cover it: "
                "make it in a run without noise, or use public statistics."
            )
        if self._call is not None:
            raise SumError("sum was called while another sum is under way: await that call first.")

    def _begin_stage(self) -> StageSums:
        start = self.places.next.stage_start
        self._stage = StageSums(filter(None, map(self._stored, self._storage.places(start))))
        oldest = start.round - KEPT_ROUNDS
        self._recent = {at: sums for at, sums in self._recent.items() if at.round >= oldest}
        self._recent[start] = self._stage
        return self._stage

    def _end_stage(self) -> None:
        stage, self._stage = self._stage, None
        if stage is not None and (shapes := stage.confusable_leftover()) is not None:
            self._life.runtime.emit(left_out_warning(self.places.next, shapes))

    async def _next_result(self, call: OwnCall, stage: StageSums) -> m.Result:
        """Return the result of the first place from here on that no other call has taken."""
        received = 0
        while received <= MAX_SKIPPED:
            place = self.places.next
            if (result := self._stored(place)) is None:
                result, received = await self._run(call, place), received + 1
            if not call.must_skip(place, result.calls):
                return result
            if not result.is_failed:
                stage.add(result)
            self.places.count_sum(place)
        raise SumError(
            f"The other sites have made more than {MAX_SKIPPED} sums that this site has left out: "
            "make the same calls at every site."
        )

    def _stored(self, place: Place) -> m.Result | None:
        with suppress(RemoteProtocolError):
            data = self._storage.result(place)
            if data is not None and isinstance(result := m.decode_response(data), m.Result):
                return result
        return None

    async def _run(self, own: OwnCall, place: Place) -> m.Result:
        life, masking, masker = self._life, self._masking, None
        offer, values = own.offer(place), own.values
        if masking is not None and offer.fields:
            subject = masking.subject(place, m.shapes_of(offer.fields))
            masker = Masker(masking, self._local, subject, values)
            offer = replace(offer, key=masker.key, bound_to=self._storage.bound_to(place))
        offered = {*self._offered.get(place, ()), offer.fingerprint}
        self._offered = {place: offered}
        terms, now = life.round_terms, self._requests.now()
        draw = self._exchange.draw
        drawn = draw.drawn if draw is not None and place.is_in_loop else frozenset()
        call = self._call = SumCall(
            local=self._local,
            values=values,
            attendance=SumAttendance(
                self._local,
                offer,
                life.pace,
                self._live,
                self._expected(place),
                now,
                drawn,
                life.membership.finished,
            ),
            requests=self._requests,
            finished=life.membership.finished,
            least=self._least,
            timeout=transfer_seconds(terms, MAX_UNDERWAY * MASKED_BYTES * values.size),
            masking=masking,
            masker=masker,
            bind=partial(self._storage.bind, place),
            replaces_offer=len(offered) > 1,
        )
        try:
            with life.wait_reports.expecting(Goal.SUM, call.pending):
                result = await call.find_result()
                self._check_not_unmasked(own, result)
                if not result.is_failed:
                    await self._storage.keep(place, m.encode(result), life.round - KEPT_ROUNDS)
                await call.deliver()
        finally:
            self._call = None
        return result

    def _check_not_unmasked(self, call: OwnCall, result: m.Result) -> None:
        """Refuse to repeat a call that may be unmasked already: a lead could compare two sums."""
        place, calls = result.place, result.calls
        is_left_out = call.must_skip(place, calls) and not call.own_fingerprint(place, calls)
        if is_left_out and self._storage.bound_to(place):
            raise SumError(
                "This site has helped to unmask a secure sum, but received the result of another "
                "call. A second attempt could reveal a site's values: make this sum in a new run."
            )

    def _live(self) -> Mapping[PeerId, int]:
        live = self._exchange.joined
        masking = self._masking
        return live if masking is None else {p: live[p] for p in masking.members & live.keys()}

    def _expected(self, place: Place) -> int:
        """Return how many members to wait for, although some may be dead or still starting.

        Inside the loop that is none: a restarted program would not come to this place.
        """
        life = self._life
        if place.is_in_loop or not life.is_networked:
            return 0
        if self._last_seen[0] == place.round:  # a dead member costs only one time-out
            return len(self._last_seen[1] - life.membership.finished())
        if not self._has_trained:
            return life.gatherer(0.0).needed
        return len(set(life.last_members) - life.membership.left())

    async def answer(self, member: PeerId, data: bytes) -> bytes:
        """Answer a member's request; see ``requests.Answer``."""
        request, call = m.decode_request(data), self._call
        if member not in self._live():
            return m.encode(m.Declined(is_final=False))
        if call is not None and call.place == request.place:
            return m.encode(await call.answer(member, request))
        if isinstance(request, m.Offer):
            self._warn_if_left_out(request)
        stored = self._storage.result(request.place)
        if stored is not None and not isinstance(request, m.Result):
            return stored
        skipped_to = self._life.round if self._life.activity.has_late_weights else 0
        has_passed = self.places.has_passed(request.place, skipped_to)
        return m.encode(m.Declined(stored is not None or has_passed))

    # --- what the user is told ---------------------------------------------------------------

    def _warn_if_left_out(self, offer: m.Offer) -> None:
        place, stage = offer.place, self._recent.get(offer.place.stage_start)
        if stage is not None and self.places.has_passed(place) and stage.may_have_confused(offer):
            self._life.runtime.emit(left_out_warning(place, m.shapes_of(offer.fields)))

    def _fail(self, call: OwnCall, place: Place, problem: str) -> m.Result:
        """Raise SumError or, inside the loop, warn and return this peer's own values."""
        if not place.is_in_loop:
            raise SumError(
                f"This sum has no result: {problem}. See that all sites run and make the same "
                "calls, and start this peer again."
            )
        message = (
            f"A sum before round {place.round} has only this site's values: {problem}. "
            "The result's members show which sums are affected."
        )
        self._life.runtime.emit(WarningIssued("sum alone", message))
        data = exact.pack(call.fields, exact.to_digits(call.values))
        owners = (self._local,) if call.fields else ()
        shown = {self._local: call.shown} if call.shown else {}
        return m.Result(place, False, call.fields, data, owners, shown)
