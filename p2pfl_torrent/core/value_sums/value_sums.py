"""All sums of values that one peer makes, and the results that it keeps for other members."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError, SumError, shorten
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.requests import Requests
from p2pfl_torrent.core.user_events import ScoresShown, WarningIssued
from p2pfl_torrent.core.value_sums import exact
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.attendance import Attendance
from p2pfl_torrent.core.value_sums.call import SumCall
from p2pfl_torrent.core.value_sums.masking import Masker, Masking
from p2pfl_torrent.core.value_sums.places import Place, Places

KEPT_ROUNDS = 16  # for which the results of sums inside the loop are kept, for slow members
SHOWN_FIELDS = 4  # of those that differ, in a message


class SumStorage(Protocol):
    """What a peer keeps of its sums, also across a restart."""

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

    Attributes:
        places: must be told where the user's program is.
    """

    def __init__(
        self, life: Lifecycle, requests: Requests, storage: SumStorage, masking: Masking | None
    ) -> None:
        self.places = Places()
        self._life, self._requests, self._storage, self._masking = life, requests, storage, masking
        self._local = life.machine.local
        terms = life.round_terms
        self._least = min(terms.min_members, terms.client_num) if life.is_networked else 1
        self._call: SumCall | None = None
        self._has_trained = False  # whether this process has joined before the end of the run
        self._last_seen = -1, 0  # the round and the live members of the last sum outside the loop

    def joined(self) -> None:
        """Record that this peer has joined, before its program makes any call."""
        self.places.joined(self._life.round)
        self._has_trained = self._life.round <= self._life.total

    async def sum(self, arrays: exact.NamedArrays, shown: Mapping[str, float]) -> m.Result:
        """Return the sum of all members' arrays. A cancelled call may be repeated.

        Inside the loop, a sum with too few members has only this peer's values, and warns.

        Raises:
            SumError: the arrays cannot be summed, which does not count as a call. Or they differ
                from those of most members, or too few members took part.
        """
        self._check_settings()
        (fields, values), place = exact.flatten(arrays), self.places.next
        offer = m.Offer(place, fields, dict(shown))
        result = self._stored(place) or await self._run(offer, values)
        self.places.count_sum()
        if not place.is_in_loop:
            self._last_seen = place.round, len(self._life.machine.live)
        self._check_shapes(fields, result)
        if result.is_failed:
            result = self._fail(offer, values, result)
        else:
            self._warn_of_missing(fields, result)
        for member, scores in result.shown.items():
            if finite := {name: value for name, value in scores.items() if math.isfinite(value)}:
                self._life.runtime.emit(ScoresShown(member, max(0, place.round - 1), finite))
        return result

    def _check_settings(self) -> None:
        life = self._life
        privacy = life.machine.state.terms.privacy
        if privacy is not None and privacy.noise_multiplier:
            raise SumError(
                "A sum is exact, so the epsilon of privacy.noise_multiplier would not cover it: "
                "make it in a run without noise, or use public statistics."
            )
        if self._call is not None:
            raise SumError("sum was called while another sum is under way: await that call first.")

    def _stored(self, place: Place) -> m.Result | None:
        with suppress(RemoteProtocolError):
            data = self._storage.result(place)
            if data is not None and isinstance(result := m.decode_response(data), m.Result):
                return result
        return None

    async def _run(self, offer: m.Offer, values: exact.Floats) -> m.Result:
        life, place, masking, masker = self._life, offer.place, self._masking, None
        if masking is not None and offer.fields:
            subject = masking.subject(place, m.shapes_of(offer.fields))
            masker = Masker(masking, self._local, subject, values)
            offer = replace(offer, key=masker.key, bound_to=self._storage.bound_to(place))
        terms, now = life.round_terms, self._requests.now()
        call = self._call = SumCall(
            local=self._local,
            values=values,
            attendance=Attendance(
                self._local, offer, terms, self._live, self._expected(place), now
            ),
            requests=self._requests,
            least=self._least,
            timeout=terms.exchange_timeout,
            masking=masking,
            masker=masker,
            bind=partial(self._storage.bind, place),
        )
        try:
            result = await call.find_result()
            if not result.is_failed:
                await self._storage.keep(place, m.encode(result), life.round - KEPT_ROUNDS)
            await call.deliver()
        finally:
            self._call = None
        return result

    def _live(self) -> Mapping[PeerId, int]:
        live, masking = self._life.machine.state.joined, self._masking
        return live if masking is None else {p: live[p] for p in masking.members & live.keys()}

    def _expected(self, place: Place) -> int:
        """Return how many members to wait for, although some may be dead or still starting.

        Inside the loop that is none: a restarted program would not come to this place.
        """
        life = self._life
        if place.is_in_loop or not life.is_networked:
            return 0
        if self._last_seen[0] == place.round:  # a dead member costs only one time-out
            return self._last_seen[1]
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
        stored = self._storage.result(request.place)
        if stored is not None and not isinstance(request, m.Result):
            return stored
        return m.encode(m.Declined(stored is not None or self.places.has_passed(request.place)))

    # --- what the user is told ---------------------------------------------------------------

    def _check_shapes(self, own: m.Fields, result: m.Result) -> None:
        is_odd = bool(own) and m.shapes_of(own) != m.shapes_of(result.fields)
        if is_odd and (result.owners or not result.is_failed):
            peer, theirs = (*result.owners, "another site")[0], result.fields
        elif result.is_failed and result.odd:
            peer, theirs, own = result.odd[0], result.odd_fields, own or result.fields
        else:
            return
        raise SumError(
            f"This site passed {_differing(own, theirs)} to sum, but {shorten(peer)} passed "
            f"{_differing(theirs, own)}: pass the same names and shapes at every site, in calls at "
            "the same places of the program."
        )

    def _fail(self, offer: m.Offer, values: exact.Floats, result: m.Result) -> m.Result:
        """Raise SumError or, inside the loop, warn and return this peer's own values."""
        problem = (
            f"only {len(result.owners)} of the {self._least} members that it needs passed values "
            "in time"
            if len(result.owners) < self._least
            else "members have failed while their values were collected"
        )
        if not offer.place.is_in_loop:
            raise SumError(
                f"This sum has no result: {problem}. See that all sites run and make the same "
                "calls, and start this peer again."
            )
        message = (
            f"A sum before round {offer.place.round} has only this site's values: {problem}. "
            "The result's members show which sums are affected."
        )
        self._warn("sum alone", message)
        data = exact.pack(offer.fields, exact.to_digits(values))
        owners = (self._local,) if offer.fields else ()
        shown = {self._local: offer.shown} if offer.shown else {}
        return m.Result(offer.place, False, offer.fields, data, owners, shown)

    def _warn_of_missing(self, own: m.Fields, result: m.Result) -> None:
        place = result.place
        topic = "sum in the loop" if place.is_in_loop else f"sum {place.round} {place.index}"
        if result.odd:
            odd, usual = result.odd_fields, result.fields
            cause = (
                f"{shorten(result.odd[0])}, which passed {_differing(odd, usual)} in place of "
                f"{_differing(usual, odd)}"
            )
        elif own and self._local not in result.owners:
            cause = "this site, which came after the others had made it"
        elif result.absent:
            cause = f"{result.absent} of the members, which did not make the call in time"
        else:
            return
        message = f"A sum lacks the values of {cause}. The result's members show whose it has."
        self._warn(topic, message)

    def _warn(self, topic: str, message: str) -> None:
        self._life.runtime.emit(WarningIssued(topic, message))


def _differing(fields: m.Fields, others: m.Fields) -> str:
    """Describe the fields that the others lack, or all if there are none."""
    shapes, known = m.shapes_of(fields), set(m.shapes_of(others))
    shapes = tuple(each for each in shapes if each not in known) or shapes
    texts = [f"{name!r} of shape {shape}" if shape else repr(name) for name, shape in shapes]
    more = f" and {len(texts) - SHOWN_FIELDS} more" if len(texts) > SHOWN_FIELDS else ""
    return ", ".join(texts[:SHOWN_FIELDS]) + more or "nothing"
