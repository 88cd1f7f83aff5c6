"""One call of ``sum`` at one member: it offers its values, and leads if it is the first to wait."""

from collections.abc import Awaitable, Callable, Collection, Sequence, Set
from functools import partial

import numpy as np
from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.lifecycle.wait_reports import Pending
from p2pfl_torrent.core.membership.requests import Requests
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums import exact
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.attendance import MAX_PAUSE, SumAttendance
from p2pfl_torrent.core.value_sums.masking import MaskedSum, Masker, Masking
from p2pfl_torrent.core.value_sums.matching import earliest_call, split_by_fields
from p2pfl_torrent.core.value_sums.places import Stage

MAX_UNDERWAY = 16  # requests at a time, so that a lead holds the values of only so many owners
RETRY_PAUSE = 0.2  # seconds after an attempt that has failed

Bind = Callable[[tuple[PeerId, ...]], Awaitable[None]]
"""Records on the disk the only owners whose sum this member may help to unmask."""


class SumCall:
    """Takes one sum from this member's offer to the result.

    Args:
        finished: returns the members that have left with the final model.
        least: with fewer members, there is no sum.
        timeout: seconds of an exchange.
        masking, masker: None without secure sums; ``masker`` also without values.
        replaces_offer: whether a cancelled call has made another offer for the same place.

    Attributes:
        result: None until it is known.
    """

    def __init__(
        self,
        *,
        local: PeerId,
        values: exact.Floats,
        attendance: SumAttendance,
        requests: Requests,
        finished: Callable[[], Set[PeerId]],
        least: int,
        timeout: float,
        masking: Masking | None,
        masker: Masker | None,
        bind: Bind,
        replaces_offer: bool,
    ) -> None:
        self.place = attendance.offers[local].place
        self.result: m.Result | None = None
        self._local, self._values, self._attendance = local, values, attendance
        self._requests, self._least, self._timeout = requests, least, timeout
        self._masking, self._masker, self._bind = masking, masker, bind
        self._finished = finished
        self._replaces_offer = replaces_offer
        self._declined: set[PeerId] = set()  # leads that have had to ask for the offer again
        self._refreshed: set[PeerId] = set()  # those that have done so
        self._asked: set[PeerId] = set()  # members that have not responded to a request yet
        self._is_collecting = self._is_unmasking = False
        self._lacking: set[PeerId] = set()  # members to which this one must send the result
        self._is_confirmed = False  # whether another member has the result
        self._spreads_until = 0.0

    @property
    def _offer(self) -> m.Offer:
        return self._attendance.offers[self._local]

    # --- as any member -----------------------------------------------------------------------

    async def find_result(self) -> m.Result:
        """Return the result once another member has it too, so that a kill cannot change it."""
        attendance, requests = self._attendance, self._requests
        while self.result is None:
            now = requests.now()
            attendance.advance(now)
            if attendance.lead(now) == self._local and attendance.is_gathered(now):
                await self._lead()
                continue
            for member in attendance.to_ask(now):
                self._send(member, self._offer, partial(self._take_status, member))
            await requests.wait(attendance.next_wakeup(now) - now)
        await self._spread(lambda: self._is_confirmed)
        return self.result

    def pending(self) -> Pending:
        """Return for whom this member waits, and until when."""
        if self.result is not None:
            return Pending(self._lacking, self._spreads_until)
        return self._attendance.pending(self._requests.now())

    async def answer(self, member: PeerId, request: m.Request) -> m.Response:
        """Answer a member's request about this sum."""
        if isinstance(request, m.Result):
            self._adopt(request)
            self._lacking.discard(member)
            return m.Declined(is_final=True)
        if self.result is not None:
            return self.result
        if isinstance(request, m.Offer):
            self._take_status(member, request)
            if member in self._declined:
                self._refreshed.add(member)
            return self._offer
        if member != self._local:
            # The lead may still have the cancelled call's offer. If it is declined, it forgets that
            # offer and asks again, unless a delayed copy of it arrives first.
            if self._replaces_offer and member not in self._refreshed:
                self._declined.add(member)
                return m.Declined(is_final=False)
            # Of two leads, the first goes on, unless the other has all values already.
            if self._is_unmasking or (self._is_collecting and self._local < member):
                return m.Declined(is_final=False)
            self._is_collecting = False
        response = await self._give(request)
        return m.Declined(is_final=False) if response is None else response

    async def _give(self, request: m.Collect | m.Unmask) -> m.Values | m.Pads | None:
        if self._masking is None:
            is_asked = isinstance(request, m.Collect)
            return m.Values(self._values.astype(exact.FLOAT).tobytes()) if is_asked else None
        if self._masker is None:
            return None
        if isinstance(request, m.Collect):
            return self._masker.mask(request.keys)
        owners, pads = tuple(key.owner for key in request.keys), self._masker.pads(request.keys)
        if pads is None or self._offer.bound_to not in ((), owners):
            return None
        self._attendance.record(self._local, replace(self._offer, bound_to=owners))
        await self._bind(owners)
        return pads

    def _take_status(self, member: PeerId, response: m.Response | None) -> None:
        attendance = self._attendance
        if isinstance(response, m.Offer):
            self._check_offer(member, response)
            attendance.record(member, response)
            return
        attendance.forget(member)
        if response == m.Declined(is_final=True):
            attendance.passed.add(member)

    def _check_offer(self, member: PeerId, offer: m.Offer) -> None:
        is_valid, masking, key = offer.place == self.place, self._masking, offer.key
        if masking is not None and offer.fields and offer != self._attendance.offers.get(member):
            subject = masking.subject(offer.place, m.shapes_of(offer.fields))
            is_valid &= key is not None and key.owner == member and masking.is_valid(key, subject)
        if not is_valid:
            raise RemoteProtocolError("an offer for another sum, or with an invalid key")

    def _adopt(self, result: m.Result) -> None:
        arrays = {} if result.is_failed else exact.unpack(result.fields, result.data)
        if result.place != self.place or not all(np.isfinite(a).all() for a in arrays.values()):
            raise RemoteProtocolError("the result of another sum, or one that is not finite")
        self.result, self._is_confirmed = self.result or result, True

    def _send(
        self, member: PeerId, request: m.Request, then: Callable[[m.Response | None], None]
    ) -> bool:
        """Send a request, unless too many are under way; return whether it was sent."""
        if member in self._asked or len(self._asked & self._live()) >= MAX_UNDERWAY:
            return False

        def receive(data: bytes | None) -> None:
            self._asked.discard(member)
            self._attendance.pause(member, self._requests.now())
            try:
                response = None if data is None else m.decode_response(data)
                if isinstance(response, m.Result):
                    self._adopt(response)
                then(response)
            except RemoteProtocolError:
                then(None)
                raise

        self._asked.add(member)
        self._requests.send(member, m.encode(request), self._timeout, receive)
        return True

    def _live(self) -> set[PeerId]:
        return {self._local, *self._attendance.live()}

    # --- as the lead -------------------------------------------------------------------------

    async def _lead(self) -> None:
        """Make one attempt to sum the values of the members that wait.

        A sum that cannot succeed gets a failed result, which is sent like any other, so that all
        members agree on the outcome. If only this attempt fails, ``result`` stays None, and the
        caller chooses the lead again. See "A sum" in docs/specs/sums.md.
        """
        attendance = self._attendance
        requests = self._requests
        # Members in a later call are left out, but need the result to move on to the next place.
        waiting = set(attendance.offers)
        offers = earliest_call(attendance.offers)
        owners, odd = split_by_fields(offers)
        # If an earlier lead began to unmask, members are bound to its owners and refuse any others:
        # two sums of different owners would reveal the values in which they differ.
        for bound_to in sorted({offers[owner].bound_to for owner in owners} - {()}):
            is_possible = set(bound_to) <= set(owners) and len(bound_to) >= self._least
            owners = list(bound_to) if is_possible else owners
        result = m.Result(
            place=self.place,
            is_failed=True,
            fields=_common_fields([offers[owner].fields for owner in owners]),
            data=b"",
            owners=tuple(owners),
            shown={peer: offers[peer].shown for peer in sorted(offers) if offers[peer].shown},
            absent=attendance.absent() + len(waiting) - len(offers),
            odd=tuple(odd),
            odd_fields=offers[odd[0]].fields if odd else (),
            calls={peer: offers[peer].fingerprint for peer in sorted(offers)},
        )
        # With masks, only members with values count, since the others hide nobody's values.
        counted = owners if owners and self._masking is not None else offers.keys() - odd
        # Without a majority for one set of names and shapes, nobody can tell whose call is wrong.
        has_majority = not odd or len(owners) > len(odd)
        if len(counted) >= self._least and has_majority:
            try:
                total = await self._collect(offers, owners, m.count_values(result.fields))
            finally:
                self._is_collecting = self._is_unmasking = False
            if total is not None:
                result = replace(result, is_failed=False, data=exact.pack(result.fields, total))
            elif not attendance.is_hopeless(requests.now()):
                await self._pause()
                return
        # Another lead's result may have arrived meanwhile, and other members have that one already.
        # Otherwise this result also goes to the members that have come during the attempt.
        if self.result is None:
            self.result = result
            self._lacking = {*waiting, *attendance.offers} - {self._local}

    async def _pause(self) -> None:
        until = self._requests.now() + RETRY_PAUSE
        while self.result is None and (left := until - self._requests.now()) > 0:
            await self._requests.wait(left)

    async def _collect(
        self, offers: dict[PeerId, m.Offer], owners: Sequence[PeerId], size: int
    ) -> exact.Digits | None:
        """Return the sum of these owners' values; None if one of them has failed."""
        self._is_collecting = True
        total = np.zeros((exact.DIGITS, size), np.int64)
        keys = tuple(key for owner in owners if (key := offers[owner].key) is not None)
        needed = 0 if self._masking is None else self._masking.needed
        masked = MaskedSum(keys, needed, size) if needed and owners else None

        def add(owner: PeerId, response: m.Response) -> bool:
            if isinstance(response, m.Values):
                if masked is not None:
                    masked.add(owners.index(owner), response)
                else:
                    np.add(total, exact.to_digits(_read_values(response, size)), out=total)
            return isinstance(response, m.Values)

        if not await self._ask_all(owners, m.Collect(self.place, keys), add):
            return None
        if masked is None:
            return total

        def add_pads(owner: PeerId, response: m.Response) -> bool:
            if isinstance(response, m.Pads):
                masked.add_pads(owners.index(owner), response)
            return isinstance(response, m.Pads)

        self._is_unmasking = True
        await self._ask_all(owners, m.Unmask(self.place, keys), add_pads)
        return masked.unmasked()

    async def _ask_all(
        self,
        members: Collection[PeerId],
        request: m.Request,
        take: Callable[[PeerId, m.Response], bool],
    ) -> bool:
        """Send a request to each member, and return whether ``take`` has accepted all responses."""
        unsent, accepted = sorted(set(members) - {self._local}), {}

        def receive(member: PeerId, response: m.Response | None) -> None:
            accepted[member] = response is not None and take(member, response)
            if not accepted[member]:
                self._attendance.record_failure(member, self._requests.now())

        def send() -> list[PeerId]:
            return [
                each for each in unsent if not self._send(each, request, partial(receive, each))
            ]

        unsent = send()
        if self._local in members:
            receive(self._local, await self.answer(self._local, request))
        while self._is_collecting and self.result is None:
            if not self._live().intersection(members) - accepted.keys():
                return all(accepted.get(member) for member in members)
            unsent = send()
            await self._requests.wait(MAX_PAUSE)
        return False

    async def deliver(self) -> None:
        """As the lead, return when all members that waited have the result."""
        await self._spread(lambda: False)

    async def _spread(self, is_enough: Callable[[], bool]) -> None:
        """Send the result until all have it, for one time-out at most.

        After the last round it waits for dead members too: they would find nobody to ask. A member
        that has finished needs nothing more; it may have got the result in response to its offer.
        """
        assert self.result is not None
        requests, retry_at = self._requests, dict.fromkeys(self._lacking, 0.0)
        self._spreads_until = requests.now() + self._timeout

        def receive(member: PeerId, response: m.Response | None) -> None:
            retry_at[member] = requests.now() + RETRY_PAUSE
            if response == m.Declined(is_final=True):
                self._lacking.discard(member)
                self._is_confirmed = True

        while not is_enough():
            if self.place.stage is not Stage.AFTER or self.result.is_failed:
                self._lacking &= self._live()
            self._lacking -= self._finished()
            if not self._lacking or (now := requests.now()) >= self._spreads_until:
                self._lacking.clear()
                return
            for member in sorted(self._lacking & self._live()):
                if retry_at[member] <= now:
                    self._send(member, self.result, partial(receive, member))
            await requests.wait(RETRY_PAUSE)


def _common_fields(owned: Sequence[Sequence[m.Field]]) -> tuple[m.Field, ...]:
    """Return the fields of a sum. One is whole only if it is whole at every owner."""
    return tuple(
        replace(
            same[0],
            is_whole=all(field.is_whole for field in same),
            labels=max(field.labels for field in same),
        )
        for same in zip(*owned, strict=True)
    )


def _read_values(response: m.Values, size: int) -> exact.Floats:
    if len(response.data) == size * exact.FLOAT.itemsize:
        values = np.frombuffer(response.data, exact.FLOAT)
        if exact.is_within(values):
            return values
    raise RemoteProtocolError("values of a wrong size, or out of range")
