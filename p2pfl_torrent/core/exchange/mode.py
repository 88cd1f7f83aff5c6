"""What a value of ``federate.mode`` means for the parts around its route."""

from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.transfer.average_manifest import decode_update_or_average
from p2pfl_torrent.core.transfer.manifest import Manifest, decode_manifest


@dataclass(frozen=True, slots=True)
class Mode:
    """The facts about a route that hold in every swarm.

    Attributes:
        has_common_model: whether a seal decides each round, so that all members have one model.
            Late updates then never count.
        has_committees: whether members average chunks for each other.
        passes_updates_on: whether an update counts beyond its owner's neighbours.
        fetches_whole_updates: whether a peer fetches all chunks of an update or none.
        uses_num_samples: whether an update counts by its number of samples.
        needs_direct_links: whether a peer fetches from members that no neighbour fetches from.
        relays_later_rounds: whether neighbours depend on a peer also when it is left behind.
    """

    has_common_model: bool = False
    has_committees: bool = False
    passes_updates_on: bool = True
    fetches_whole_updates: bool = True
    uses_num_samples: bool = True
    needs_direct_links: bool = False
    relays_later_rounds: bool = False

    @property
    def can_use_pubsub(self) -> bool:
        """Whether all neighbours want to learn of all of a peer's new chunks."""
        return self.passes_updates_on and not self.has_committees

    @property
    def decode_manifest(self) -> Callable[..., Manifest]:
        """The decoder of the manifests that members sign."""
        return decode_update_or_average if self.has_committees else decode_manifest

    def terms_in_force(self, rounds: RoundTerms) -> RoundTerms:
        """Return the terms of rounds, without late updates and substitutes if seals decide."""
        return replace(rounds, max_staleness=0, fill_max_age=0) if self.has_common_model else rounds

    def updates_per_round(self, neighbours: int, members: int, fragment_share: float) -> float:
        """Return how many updates, or how much of them together, a peer fetches in a round."""
        if self.has_committees:
            return 2.0 * (members - 1) / members
        owners = members - 1 if self.passes_updates_on else neighbours
        return owners if self.fetches_whole_updates else fragment_share * owners
