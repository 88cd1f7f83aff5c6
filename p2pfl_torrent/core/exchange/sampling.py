"""Draws the members that train in a round (``federate.sample``), alike at all peers."""

import hashlib
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from p2pfl_torrent.core.exchange.round_clock import MIN_QUORUM
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Terms

RUNNERS_UP = 4  # members after the drawn ones, which peers with another roster may have drawn


@dataclass(frozen=True, slots=True)
class Draw:
    """The members that train in one round. It does not change when one of them dies.

    Attributes:
        runners_up: the next ones. They announce that they have no update, so that a peer which has
            drawn them in place of a dead member does not wait.
        members: all from which they were drawn.
    """

    round: int
    drawn: frozenset[PeerId]
    runners_up: frozenset[PeerId]
    members: frozenset[PeerId]

    def with_returned(self, terms: Terms, live: Mapping[PeerId, int]) -> Draw:
        """Add the members that were away at this draw, and draw themselves now that they are back.

        They would otherwise train for a round that does not wait for them. A runner-up may have
        drawn itself while it saw only some members; if it has not, it announces that.
        """
        returned = {peer for peer in live.keys() - self.members if live[peer] <= self.round}
        theirs = draw_members(terms, self.round, live) if returned else None
        if theirs is None:
            return self
        return replace(self, drawn=self.drawn | ((theirs.drawn | theirs.runners_up) & returned))

    def awaited_from(self, live: Mapping[PeerId, int]) -> dict[PeerId, int]:
        """Return for each live member the first round that waits for it."""
        return {
            peer: since if peer in self.drawn else max(since, self.round + 1)
            for peer, since in live.items()
        }


def draw_members(terms: Terms, round: int, members: Collection[PeerId]) -> Draw | None:
    """Draw from the members that are live when a round begins; None if all train."""
    sample = terms.rounds.sample
    if not sample:
        return None
    wanted = math.floor(sample * len(members) + 0.5) if sample < 1 else int(sample)
    count = max(wanted, MIN_QUORUM, terms.least_updates())

    def lot(peer: PeerId) -> bytes:
        return hashlib.sha256(f"sample {terms.seed} {round} {peer}".encode()).digest()

    order = sorted(members, key=lot)
    drawn, runners_up = order[:count], order[count : count + RUNNERS_UP]
    return Draw(round, frozenset(drawn), frozenset(runners_up), frozenset(members))
