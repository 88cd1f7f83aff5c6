"""Decides which offers belong to one sum, and which finished sum belongs to a call."""

import hashlib
import hmac
from collections.abc import Mapping

import msgspec

from p2pfl_torrent.core.membership.poll import Poll
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums import exact
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.origins import HASH_BYTES, Fingerprint, Origin
from p2pfl_torrent.core.value_sums.places import Place

Fingerprints = Mapping[PeerId, Fingerprint]


def earliest_call(offers: Mapping[PeerId, m.Offer]) -> dict[PeerId, m.Offer]:
    """Return the offers of the call that gets this place. The other calls try the next place."""
    chosen: set[Origin] = set()
    for origin in sorted({offer.fingerprint.origin for offer in offers.values()}):
        if not any(map(origin.excludes, chosen)):
            chosen.add(origin)
    return {peer: offers[peer] for peer in offers if offers[peer].fingerprint.origin in chosen}


def split_by_fields(offers: Mapping[PeerId, m.Offer]) -> tuple[list[PeerId], list[PeerId]]:
    """Return the members with the most common names, shapes and labels, and those with others."""
    fields = {peer: offers[peer].fields for peer in sorted(offers) if offers[peer].fields}
    if not fields:
        return [], []
    shapes = Poll((peer, m.shapes_of(fields[peer])) for peer in fields)
    usual = shapes.voters[shapes.winner]
    for index in range(len(shapes.winner)):
        poll = Poll((peer, labels) for peer in usual if (labels := fields[peer][index].labels))
        accepted = b"", *poll.leaders[:1]
        usual = [peer for peer in usual if fields[peer][index].labels in accepted]
    return usual, sorted(fields.keys() - usual)


class OwnCall:
    """A call of this peer's program, which can be compared with the fingerprints in a result.

    Args:
        secret: known only to this peer, and the same after a restart.

    Raises:
        SumError: the arrays cannot be summed.
    """

    def __init__(
        self,
        local: PeerId,
        secret: bytes,
        origin: Origin,
        arrays: exact.NamedArrays,
        labels: Mapping[str, bytes],
        shown: Mapping[str, float],
    ) -> None:
        fields, self.values = exact.flatten(arrays)
        self.fields = tuple(
            msgspec.structs.replace(field, labels=labels.get(field.name, b"")) for field in fields
        )
        self.origin, self.shown = origin, dict(shown)
        self._local, self._secret = local, secret
        arguments = m.shapes_of(fields), self.values.tobytes(), sorted(shown.items())
        self._digest = hashlib.sha256(msgspec.msgpack.encode(arguments)).digest()

    def _hash(self, *parts: object) -> bytes:
        return hmac.digest(self._secret, msgspec.msgpack.encode(parts), "sha256")[:HASH_BYTES]

    def offer(self, place: Place) -> m.Offer:
        """Return this call's offer for a place, without a key."""
        arguments = self._hash(place, self._digest)
        fingerprint = Fingerprint(self.origin, arguments, self._hash(place, self.origin, arguments))
        return m.Offer(place, self.fields, self.shown, fingerprint=fingerprint)

    def own_fingerprint(self, place: Place, calls: Fingerprints) -> Fingerprint | None:
        """Return the fingerprint with which this peer took part in a sum, if its seal is valid."""
        own = calls.get(self._local)
        return own if own and own.seal == self._hash(place, own.origin, own.arguments) else None

    def has_other_arguments(self, place: Place, calls: Fingerprints) -> bool:
        """Whether this peer took part in a sum, but with other values than this call's."""
        own = self.own_fingerprint(place, calls)
        return own is not None and own.arguments != self._hash(place, self._digest)

    def is_in(self, place: Place, calls: Fingerprints) -> bool:
        """Whether this peer took part in a sum with this very call, and the same values."""
        own = self.own_fingerprint(place, calls)
        if own is None or self.origin.differs_from(own.origin):
            return False
        return not self.has_other_arguments(place, calls)

    def must_skip(self, place: Place, calls: Fingerprints) -> bool:
        """Whether a sum belongs to another call.

        Another line alone does not prove that: two branches of a program may make the same sum.
        """
        if (own := self.own_fingerprint(place, calls)) is None:
            return any(map(self.origin.excludes, origins_of(calls)))
        if self.fields and not self.has_other_arguments(place, calls):
            return self.origin.excludes(own.origin)
        return self.origin.differs_from(own.origin)


def origins_of(calls: Fingerprints) -> set[Origin]:
    """Return the origins of a sum's calls. A result without fingerprints is of an unnamed call."""
    return {each.origin for each in calls.values()} or {Origin()}
