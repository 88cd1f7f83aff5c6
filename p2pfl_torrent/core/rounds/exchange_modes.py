"""The values of ``federate.mode``: which updates a peer fetches, and how it averages them.

To add a mode, subclass ``ExchangeMode``, add it to ``MODES``, and add its name to ``federate.mode``
in ``config/config_schema.py``.

What a peer fetches depends only on the genesis, the members and the round. So the owner of an
update knows which chunks another peer will request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from p2pfl_torrent.core.genesis import TopologyTerms
from p2pfl_torrent.core.membership.overlay_topology import Neighbours, neighbours, overlay_seed
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield

MAX_FRAGMENTS = 1024  # cached, since they are requested again and again during a round


@dataclass(frozen=True, slots=True)
class ModeTerms:
    """What all members agree on.

    Attributes:
        fragment_share: share of an update's chunks that each peer fetches, above 0, up to 1.
        seed: of the swarm; it determines the overlay and the fragments.
        num_chunks: of an update.
    """

    mode: str
    fragment_share: float
    seed: int
    topology: TopologyTerms
    num_chunks: int


class ExchangeMode:
    """One peer's part in the exchange, given the current members.

    Args:
        members: in join order.

    Attributes:
        fetches_all: whether every peer fetches every update.
        has_common_model: whether all members have the same model after a round.
        fetches_whole_updates: whether a peer fetches all chunks of an update or none.
        uses_num_samples: whether an update counts by its number of samples.
        has_committees: whether members share out the averaging (``core.reduce``). A peer's machine
            then decides during the round what to fetch.
    """

    fetches_all = False
    has_common_model = False
    fetches_whole_updates = True
    uses_num_samples = True
    has_committees = False

    def __init__(self, terms: ModeTerms, local: PeerId, members: Collection[PeerId]) -> None:
        self.terms = terms
        self.local = local
        self._members = tuple(members)
        self._overlays: dict[int, Neighbours] = {}
        self._all = Bitfield.full(terms.num_chunks)  # returned to callers, so never changed
        self._none = Bitfield(terms.num_chunks)

    def with_members(self, members: Collection[PeerId]) -> ExchangeMode:
        """The same peer's part among other members."""
        return type(self)(self.terms, self.local, members)

    # --- what each mode decides --------------------------------------------------------------

    def waits_for(self, owner: PeerId, round: int) -> bool:
        """Whether this peer needs an owner's update to complete a round."""
        return owner == self.local or owner in self._neighbours_of(self.local, round)

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        """The chunks of an owner's update that a peer fetches. Callers must not change them."""
        is_fetched = peer == owner or owner in self._neighbours_of(peer, round)
        return self._all if is_fetched else self._none

    def fetched_by_all(self, owner: PeerId, round: int) -> Bitfield:
        """The chunks of an owner's update that every other peer fetches."""
        return self._none

    def weight(self, owner: PeerId, round: int, num_samples: int) -> float:
        """The weight of an owner's update in this peer's average of the same round."""
        return float(num_samples)

    @staticmethod
    def updates_per_round(neighbours: int, members: int, fragment_share: float) -> float:
        """How many updates, or how much of them together, a peer fetches in a round."""
        return neighbours

    # --- the same in all modes ---------------------------------------------------------------

    def chunks_to_fetch(self, owner: PeerId, round: int) -> Bitfield:
        """The chunks of an owner's update that this peer fetches."""
        return self.chunks_fetched_by(self.local, owner, round)

    def awaited(self, live: Mapping[PeerId, int], round: int) -> Mapping[PeerId, int]:
        """Those of the members whose updates this peer needs to complete a round."""
        if self.fetches_all:
            return live
        return {peer: since for peer, since in live.items() if self.waits_for(peer, round)}

    def _neighbours_of(self, peer: PeerId, round: int) -> frozenset[PeerId]:
        epoch = overlay_seed(self.terms.seed, self.terms.topology, round)
        overlay = self._overlays.get(epoch)
        if overlay is None:
            overlay = neighbours(self._members, self.terms.topology, epoch)
            self._overlays = {**dict(list(self._overlays.items())[-1:]), epoch: overlay}
        return overlay.get(peer, frozenset())


class SwarmMode(ExchangeMode):
    """Every peer fetches every update and averages them by their number of samples.

    That is FedAvg (McMahan et al., AISTATS 2017).
    """

    fetches_all = True
    has_common_model = True

    def waits_for(self, owner: PeerId, round: int) -> bool:
        """As ``ExchangeMode.waits_for``."""
        return True

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        """As ``ExchangeMode.chunks_fetched_by``."""
        return self._all

    def fetched_by_all(self, owner: PeerId, round: int) -> Bitfield:
        """As ``ExchangeMode.fetched_by_all``."""
        return self._all

    @staticmethod
    def updates_per_round(neighbours: int, members: int, fragment_share: float) -> float:
        """As ``ExchangeMode.updates_per_round``."""
        return members - 1


class NeighbourMode(ExchangeMode):
    """A peer fetches its overlay neighbours' updates.

    That is decentralised SGD (Lian et al., NeurIPS 2017) with Metropolis weights (Xiao, Boyd, Kim
    2007). They are doubly stochastic, so a complete round keeps the mean over all peers. The weight
    of an update that did not arrive goes to the others in proportion.
    """

    uses_num_samples = False

    def weight(self, owner: PeerId, round: int, num_samples: int) -> float:
        """1 / (1 + the larger degree) for a neighbour, and the rest for the peer itself."""
        mine = self._neighbours_of(self.local, round)

        def metropolis(other: PeerId) -> float:
            degree = len(self._neighbours_of(other, round))
            return 1.0 / (1.0 + max(len(mine), degree))

        if owner != self.local:
            return metropolis(owner)
        return 1.0 - sum(metropolis(other) for other in sorted(mine))


class FragmentMode(ExchangeMode):
    """A peer fetches a random share of the chunks of each neighbour's update.

    The chunks are drawn anew for each round, owner and receiver, so that each peer gets another
    mix. Each chunk is averaged over the versions that arrived, by their number of samples. On a
    full overlay that is DivShare (de Vos et al., WWW 2025), except that DivShare fixes how many
    peers receive a chunk, and here each receives it with the same probability.
    """

    fetches_whole_updates = False

    def __init__(self, terms: ModeTerms, local: PeerId, members: Collection[PeerId]) -> None:
        super().__init__(terms, local, members)
        self._fragments: dict[tuple[PeerId, PeerId, int], Bitfield] = {}

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        """As ``ExchangeMode.chunks_fetched_by``."""
        chunks = super().chunks_fetched_by(peer, owner, round)
        if peer == owner or not chunks.count:
            return chunks
        key = peer, owner, round
        if key not in self._fragments:
            if len(self._fragments) >= MAX_FRAGMENTS:
                del self._fragments[next(iter(self._fragments))]
            self._fragments[key] = self._draw(peer, owner, round)
        return self._fragments[key]

    def _draw(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        chunks = self.terms.num_chunks
        start = hashlib.sha256(f"fragment {self.terms.seed} {round} {owner} {peer} ".encode())
        drawn = Bitfield(chunks)
        for chunk in range(chunks):
            draw = start.copy()
            draw.update(chunk.to_bytes(4, "big"))
            if int.from_bytes(draw.digest()[:8], "big") < self.terms.fragment_share * 2**64:
                drawn.add(chunk)
        return drawn

    @staticmethod
    def updates_per_round(neighbours: int, members: int, fragment_share: float) -> float:
        """As ``ExchangeMode.updates_per_round``."""
        return fragment_share * neighbours


class ReduceMode(ExchangeMode):
    """Each chunk is averaged by one peer, and the others fetch the average; see ``core.reduce``.

    So a peer sends and receives about two models, however many take part. All-reduce does the same
    (reduce-scatter, then all-gather).
    """

    has_common_model = True
    has_committees = True

    def chunks_fetched_by(self, peer: PeerId, owner: PeerId, round: int) -> Bitfield:
        """As ``ExchangeMode.chunks_fetched_by``: none for certain."""
        return self._none

    @staticmethod
    def updates_per_round(neighbours: int, members: int, fragment_share: float) -> float:
        """As ``ExchangeMode.updates_per_round``."""
        return 2.0 * (members - 1) / members


MODES: dict[str, type[ExchangeMode]] = {
    "swarm": SwarmMode,
    "distributed": SwarmMode,  # another name for it in configurations
    "neighbour": NeighbourMode,
    "fragment": FragmentMode,
    "reduce": ReduceMode,
}


def make_mode(terms: ModeTerms, local: PeerId, members: Collection[PeerId]) -> ExchangeMode:
    """A peer's part in the exchange mode that the swarm has agreed on."""
    return MODES[terms.mode](terms, local, members)
