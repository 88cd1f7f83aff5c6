"""Keeps the finished sums of a stage until calls claim them."""

from collections.abc import Iterable

from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.matching import Fingerprints, OwnCall, origins_of
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.core.value_sums.places import Place

MAX_SKIPPED = 64  # results of other calls that one call accepts from other members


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
