"""All sums of values that one peer makes, and the results that it keeps for other members."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError, SumError, shorten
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
from p2pfl_torrent.core.value_sums.matching import Fingerprints, OwnCall, origins_of
from p2pfl_torrent.core.value_sums.places import Fingerprint, Origin, Place, Places

MASKED_BYTES = 24  # of one value in a message, at most
KEPT_ROUNDS = 16  # for which the results of sums inside the loop are kept, for slow members
MAX_SKIPPED = 64  # results of other calls that one call accepts from other members

SHOWN_FIELDS = 4  # in a message
NAME_THE_CALLS = "Give each sum its own name, the same at every site: peer.sum(..., name='test')."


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
        requests: Requests,
        storage: SumStorage,
        masking: Masking | None,
        secret: bytes,
    ) -> None:
        self.places = Places(self._end_stage)
        self._secret = secret
        self._stage: StageSums | None = None  # of the current stage, from its first sum on
        self._recent: dict[Place, StageSums] = {}  # by the first place of each stage
        self._life, self._requests, self._storage, self._masking = life, requests, storage, masking
        self._local = life.machine.local
        terms = life.round_terms
        self._least = min(terms.min_members, terms.client_num) if life.is_networked else 1
        self._call: SumCall | None = None
        self._offered: dict[Place, set[Fingerprint]] = {}  # only for the latest place
        self._has_trained = False  # whether this process has joined before the end of the run
        self._last_seen = -1, 0  # the round and the live members of the last sum outside the loop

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
    ) -> m.Result:
        """Return the sum of all members' arrays. A cancelled call may be repeated.

        Inside the loop, a sum with too few members has only this peer's values, and warns.

        Args:
            labels: a hash of the labels of each array that has any.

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
            self._last_seen = place.round, len(self._life.machine.live)
        check_fields(call.fields, result)
        is_repeated = was_stored and place.is_in_loop and place.round == self.places.repeated_round
        if result.is_failed:
            result = self._fail(call, place, describe_failure(call, result, self._least))
        elif is_repeated and not call.is_in(place, result.calls):
            result = self._fail(call, place, "the round is repeated")
        else:
            for warning in result_warnings(self._local, call, result):
                self._life.runtime.emit(warning)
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
        draw = life.machine.state.draw
        drawn = draw.drawn if draw is not None and place.is_in_loop else frozenset()
        call = self._call = SumCall(
            local=self._local,
            values=values,
            attendance=SumAttendance(
                self._local, offer, life.pace, self._live, self._expected(place), now, drawn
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


# The errors and warnings of a sum whose result is not what the program expects.


def check_fields(own: m.Fields, result: m.Result) -> None:
    """Raise SumError if this site's fields do not fit the result's, or no majority had the same."""
    has_other_shapes = bool(own) and m.shapes_of(own) != m.shapes_of(result.fields)
    is_odd = has_other_shapes or _with_other_labels(own, result.fields)
    if is_odd and (result.owners or not result.is_failed):
        peer, theirs = (*result.owners, "another site")[0], result.fields
    elif result.is_failed and result.odd:
        peer, theirs, own = result.odd[0], result.odd_fields, result.fields
    else:
        return
    if name := _with_other_labels(own, theirs):
        raise SumError(
            f"{name!r} has other labels at {shorten(peer)}, or has them in another order, so its "
            "values cannot be added. Use one list of labels at every site, as in "
            "counts.reindex(['healthy', 'ill'], fill_value=0), and columns=[...] for a table."
        )
    raise SumError(
        f"This site passed {_differing(own, theirs)} to sum, but {shorten(peer)} passed "
        f"{_differing(theirs, own)}: pass the same names and shapes at every site. If these are "
        "different sums, give each a name=."
    )


def describe_failure(call: OwnCall, result: m.Result, least: int) -> str:
    """Return why a sum has failed, as a part of a sentence."""
    if len(result.owners) >= least:
        return "members have failed while their values were collected"
    count = f"only {len(result.owners)} of the {least} members that it needs passed values"
    if len(result.calls) >= least:
        return (
            f"{count}, and in a secure sum, a site that passes {{}} counts as absent "
            "(federate.secure_absent)"
        )
    return f"{count} in time" + (f" with name={call.origin.name!r}" if call.origin.name else "")


def result_warnings(local: PeerId, call: OwnCall, result: m.Result) -> Iterator[WarningIssued]:
    """Yield a warning for each way in which a result may not be the sum of all sites' calls."""
    place, shapes = result.place, m.shapes_of(result.fields)
    if missing := _describe_missing(local, call.fields, result):
        message = f"A sum lacks the values of {missing}. The result's members show whose it has."
        yield _warning("incomplete", place, shapes, message)
    if local not in result.odd and call.has_other_arguments(place, result.calls):
        message = (
            f"The sum of {_listed(shapes)} is a stored result, for which this site passed other "
            "values than now. For a new sum, pass a new name= at every site. For another fold or "
            "experiment, use another storage.state_dir."
        )
        yield _warning("stale", place, shapes, message)
    origins = {peer: result.calls[peer].origin for peer in result.owners if peer in result.calls}
    # A site without values usually calls from a branch of its own.
    expected = call.origin if call.fields else next(iter(origins.values()), call.origin)
    if others := [peer for peer in origins if expected.differs_from(origins[peer])]:
        message = (
            f"The sum of {_listed(shapes)} may mix different calls: {shorten(others[0])} passed "
            f"its values on another line of the program. {NAME_THE_CALLS}"
        )
        yield _warning("mixed", place, shapes, message)


def left_out_warning(place: Place, shapes: m.Shapes) -> WarningIssued:
    """Return the warning that the program has left out one of several sums that look the same."""
    message = (
        f"This site has made fewer sums of {_listed(shapes)} than another site, or than before its "
        f"restart, so it may have received the sum of another call. {NAME_THE_CALLS}"
    )
    return _warning("left out", place.stage_start, shapes, message)


def _warning(kind: str, place: Place, shapes: m.Shapes, message: str) -> WarningIssued:
    """Return a warning that is issued once for each sum, but not again in every round."""
    where = f"of {_listed(shapes)}" if place.is_in_loop else f"{place.round} {place.index}"
    return WarningIssued(f"sum {where} {kind}", message)


def _describe_missing(local: PeerId, own: m.Fields, result: m.Result) -> str:
    if result.odd:
        peer, odd, usual = shorten(result.odd[0]), result.odd_fields, result.fields
        if name := _with_other_labels(odd, usual):
            return f"{peer}, whose {name!r} has other labels, or has them in another order"
        return f"{peer}, which passed {_differing(odd, usual)} in place of {_differing(usual, odd)}"
    if own and local not in result.owners:
        return "this site, which came after the others had made it"
    if result.absent:
        return f"{result.absent} of the members, which did not make the call in time"
    return ""


def _with_other_labels(fields: m.Fields, others: m.Fields) -> str:
    """Return the name of a field that has different labels on the two sides; empty if none has."""
    labels = {field.name: field.labels for field in others if field.labels}
    differing = (f.name for f in fields if f.labels and labels.get(f.name, f.labels) != f.labels)
    return next(differing, "")


def _differing(fields: m.Fields, others: m.Fields) -> str:
    """Describe the fields that the others lack, or all if there are none."""
    shapes, known = m.shapes_of(fields), set(m.shapes_of(others))
    return _listed(tuple(each for each in shapes if each not in known) or shapes)


def _listed(shapes: m.Shapes) -> str:
    texts = [f"{name!r} of shape {shape}" if shape else repr(name) for name, shape in shapes]
    more = f" and {len(texts) - SHOWN_FIELDS} more" if len(texts) > SHOWN_FIELDS else ""
    return ", ".join(texts[:SHOWN_FIELDS]) + more or "nothing"


class StageSums:
    """The sums of one stage of one round. Each is returned to one call at most.

    Args:
        stored: the results that this peer had when the stage began.
    """

    def __init__(self, stored: Iterable[m.Result]) -> None:
        self._unclaimed: dict[Place, tuple[m.Shapes, Fingerprints]] = {}
        self._seen = 0  # places of the stage up to the last claimed one
        self._matched_by_order: set[tuple[m.Shapes, Origin]] = set()
        for result in stored:
            self.add(result)

    def add(self, result: m.Result) -> None:
        """Record a stored result that a later call may claim."""
        self._unclaimed[result.place] = m.shapes_of(result.fields), result.calls

    def find(self, call: OwnCall, before: Place) -> Place | None:
        """Return the place of the sum that has this call, or else of an earlier sum that fits."""
        fitting = None
        for place, (_, calls) in self._unclaimed.items():
            if call.is_in(place, calls):
                return place
            if fitting is None and place < before and not call.must_skip(place, calls):
                fitting = place
        return fitting

    def claim(self, call: OwnCall, result: m.Result) -> bool:
        """Record that a call has received a result, and return whether that was stored before."""
        was_stored = self._unclaimed.pop(result.place, None) is not None
        self._seen = max(self._seen, result.place.index + 1)
        if not result.is_failed and not (was_stored and call.is_in(result.place, result.calls)):
            self._matched_by_order.add((m.shapes_of(result.fields), call.origin))
        return was_stored

    def may_have_confused(self, offer: m.Offer) -> bool:
        """Whether the program has left out this sum, and has received one that looks the same."""
        shapes, origin = m.shapes_of(offer.fields), offer.fingerprint.origin
        return offer.place.index >= self._seen and self._resembles(shapes, {origin})

    def confusable_leftover(self) -> m.Shapes | None:
        """Return the shapes of an unclaimed sum that looks the same as a claimed sum, if any."""
        for shapes, calls in self._unclaimed.values():
            if self._resembles(shapes, origins_of(calls)):
                return shapes
        return None

    def _resembles(self, shapes: m.Shapes, origins: set[Origin]) -> bool:
        return any(
            shapes == own_shapes and not all(map(own.differs_from, origins))
            for own_shapes, own in self._matched_by_order
        )
