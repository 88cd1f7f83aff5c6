"""Owners of one masked sum, with real keys and fixed secrets."""

import random

import numpy as np

from p2pfl_torrent.core.exchange.pace import Pace
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.value_sums import exact
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.attendance import SumAttendance
from p2pfl_torrent.core.value_sums.call import SumCall
from p2pfl_torrent.core.value_sums.masking import MaskedSum, Masker, Masking
from p2pfl_torrent.core.value_sums.origins import Fingerprint, Origin
from p2pfl_torrent.core.value_sums.places import Place, Stage
from p2pfl_torrent.overlay.identity import Identity, verify
from simulation.coroutines import run_now

PLACE, NEEDED = Place(0, Stage.BEFORE), 3
IDENTITIES = sorted((Identity(bytes([k]) * 32) for k in range(4)), key=lambda each: each.peer_id)
PEERS = [each.peer_id for each in IDENTITIES]
FINGERPRINT = Fingerprint(Origin(lines=((bytes(16), 7),), name="test"), b"a" * 16, b"s" * 16)
TERMS = RoundTerms(1, 4, NEEDED, 10.0, 10.0, 10.0, 0.5, 0.5, 0, 0, 100)


class Owner:
    """A member that waits in the sum. Its values are n = its number, and x = [0.5, -n / 4]."""

    def __init__(self, number, *, seed=0, bound_to=()):
        draw = random.Random(f"{number} {seed}").randrange
        sign = IDENTITIES[number].sign
        masking = Masking(bytes(32), frozenset(PEERS), NEEDED, sign, verify, draw)
        fields, values = exact.flatten({"n": np.array(number), "x": np.array([0.5, -number / 4])})
        masker = Masker(masking, PEERS[number], masking.subject(PLACE, m.shapes_of(fields)), values)
        self.key, self.bound = masker.key, []
        self.offer = m.Offer(PLACE, fields, {"score": 0.75}, self.key, bound_to, FINGERPRINT)
        live = dict.fromkeys(PEERS, 1)
        self.call = SumCall(
            local=PEERS[number],
            values=values,
            attendance=SumAttendance(
                PEERS[number], self.offer, Pace(PEERS[number], TERMS), lambda: live, 4, 0.0
            ),
            requests=None,
            finished=frozenset,
            least=NEEDED,
            timeout=10.0,
            masking=masking,
            masker=masker,
            bind=self._bind,
            replaces_offer=False,
        )

    async def _bind(self, owners):
        self.bound.append(owners)

    def answer(self, request):
        return run_now(self.call.answer(PEERS[0], request))


def collected(owners):
    """Return a lead's sum with the masked values of these owners."""
    keys = tuple(owner.key for owner in owners)
    total = MaskedSum(keys, NEEDED, 3)
    for position, owner in enumerate(owners):
        total.add(position, owner.answer(m.Collect(PLACE, keys)))
    return total


def all_messages():
    """Return one message of each kind, from a sum of the first three owners."""
    owners = [Owner(number) for number in range(3)]
    total, first = collected(owners), owners[0]
    collect, unmask = m.Collect(PLACE, total.keys), m.Unmask(PLACE, total.keys)
    for position, owner in enumerate(owners):
        total.add_pads(position, owner.answer(unmask))
    fields, shown = first.offer.fields, {PEERS[0]: first.offer.shown}
    data = exact.pack(fields, total.unmasked())
    calls = {PEERS[0]: FINGERPRINT}
    result = m.Result(PLACE, False, fields, data, tuple(PEERS[:3]), shown, absent=1, calls=calls)
    responses = first.answer(collect), first.answer(unmask), m.Declined(is_final=True)
    return first.offer, collect, unmask, result, *responses
