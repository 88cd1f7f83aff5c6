"""The interface between the exchange machine and the route that it holds."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.attendance import Attendance
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.round_closing import Decision, RoundProgress
from p2pfl_torrent.core.exchange.sealing import Sealing
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.receipts import Receipt
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import NO_NEEDS, Manifest, OwnerNeeds, decode_manifest
from p2pfl_torrent.core.transfer.messages import Availability, Have, Message
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

Handlers = dict[type[Any], Callable[[Any, float], Sequence[ev.ExchangeEffect]]]
"""For each type of event, the function that handles it at a time."""


class OfferedFiles(NamedTuple):
    """The files that an update has of each chunk.

    Attributes:
        depths: at which the files end, the least first. A file has the layers that those before it
            lack, or the exact values.
        needs: for leads, which choose among these files.
    """

    depths: Sequence[int]
    needs: OwnerNeeds = NO_NEEDS


class Route(ABC):
    """Decides which chunks a peer fetches and announces, and what a round's result is made of.

    Attributes:
        has_common_model: whether a seal decides each round, so that all members have one model.
            Late updates then never count.
        fetches_whole_updates: whether a peer fetches all chunks of an update or none.
        uses_num_samples: whether an update counts by its number of samples.
        has_committees: whether members average chunks for each other.
        needs_direct_links: whether a peer fetches from members that no neighbour fetches from.
        passes_updates_on: whether an update counts beyond its owner's neighbours.
        relays_later_rounds: whether neighbours depend on a peer also when it is left behind.
        can_use_pubsub: whether all neighbours want to learn of all of a peer's new chunks.
        picker_settings: the fields of ``PickerPolicy`` that this route sets.
        handlers: of the events that only this route has.
        fetches_in_step: whether all peers request the same chunks first in this round.
        sealing: None without a common model.
        group_number: of this peer's group; None if the swarm has no groups.
    """

    has_common_model = True
    fetches_whole_updates = True
    uses_num_samples = True
    has_committees = False
    needs_direct_links = False
    passes_updates_on = True
    relays_later_rounds = False
    can_use_pubsub = False
    picker_settings: ClassVar[Mapping[str, Any]] = {}
    decode_manifest: ClassVar[Callable[..., Manifest]] = staticmethod(decode_manifest)
    sealing: Sealing | None = None
    group_number: int | None = None
    fetches_in_step = False

    def __init__(self, exchange: ExchangeState) -> None:
        self.exchange = exchange
        self.local = exchange.local
        self.registry = exchange.registry
        self.handlers: Handlers = {}
        self.attendance = Attendance(exchange.round_terms.client_num)

    @staticmethod
    @abstractmethod
    def updates_per_round(neighbours: int, members: int, fragment_share: float) -> float:
        """How many updates, or how much of them together, a peer fetches in a round."""

    # --- members and rounds ------------------------------------------------------------------

    @property
    def group(self) -> Mapping[PeerId, int]:
        """The live members whose manifests reach this peer."""
        return self.exchange.live

    def waits_for(self, owner: PeerId, round: int) -> bool:
        """Whether this peer needs an owner's update to complete a round."""
        return True

    def is_in_group(self, peer: PeerId) -> bool:
        """Whether a peer, live or not, belongs to this peer's group. Without groups, all do."""
        return True

    def observed_members(self) -> Iterable[Collection[PeerId]]:
        """Sets of members of which a quorum can leave this peer behind."""
        return (self.exchange.live,)

    def members_changed(self, roster: ev.RosterUpdated) -> list[TransferEffect]:
        """Go on with the members that the exchange now has."""
        gone = {"dead": roster.dead, "left": roster.left, "revoked": roster.revoked}
        self.attendance.update(roster.live, self.exchange.round, **gone)
        return []

    @abstractmethod
    def round_opened(self, event: ev.RoundOpened, now: float) -> list[TransferEffect]:
        """Begin a round."""

    def advance(self, now: float) -> list[ev.ExchangeEffect]:
        """Do what is due; called after every event."""
        return []

    def next_wakeup(self, now: float) -> float:
        """When to call ``advance`` at the latest."""
        return math.inf

    # --- manifests and chunks ----------------------------------------------------------------

    @abstractmethod
    def chunks_to_fetch(self, owner: PeerId, round: int) -> Bitfield:
        """The chunks to fetch of a new update. Callers must not change them."""

    def is_for(self, peer: PeerId, manifest: Manifest) -> bool:
        """Whether a peer has any use for a manifest."""
        return True

    def is_named(self, manifest: Manifest) -> bool:
        """Whether a seal names an update, so that it is needed even if its owner signed two."""
        return False

    @abstractmethod
    def fetcher_view(self, peer: PeerId, known: KnownUpdate) -> tuple[Bitfield | None, Bitfield]:
        """The chunks of an update that a peer has announced, and those that it wants."""

    @abstractmethod
    def streams_work(self, since: float) -> bool:
        """Whether the streams have reached all neighbours since a time, so gossip is not needed."""

    def take_manifest(
        self, manifest: Manifest, via: PeerId, now: float
    ) -> list[TransferEffect] | None:
        """Handle a verified manifest; None to let the machine download it as an update."""
        return None

    def take_restored(self, event: ev.Restored, now: float) -> bool:
        """Handle a stored manifest; False to let the machine restore it as an update."""
        return False

    @abstractmethod
    def update_added(self, known: KnownUpdate, via: PeerId) -> list[TransferEffect]:
        """Pass on the manifest of another member's new update."""

    def choose_offer(self, now: float, is_jump: bool) -> OfferedFiles:
        """Choose what this peer's next update has, if the codec has layers.

        Args:
            is_jump: whether its change is far larger than this peer's recent ones.
        """
        raise NotImplementedError

    def update_published(self, manifest: Manifest, now: float) -> None:  # noqa: B027
        """Prepare to upload this peer's new update."""

    def send_manifest(self, known: KnownUpdate, now: float) -> list[TransferEffect]:
        """Send a manifest that this peer has signed to its fetchers, with their shares if asked."""
        exchange, manifest = self.exchange, known.manifest
        if not manifest.has_averages and not known.held.complete:  # damaged before a restart
            return exchange.announcer.announce_update(known, with_manifest=True)
        effects: list[TransferEffect] = []
        for peer in exchange.announcer.audience(manifest):
            share = self.share_of(peer, manifest) if peer in exchange.live else ()
            delivery = exchange.uploader.deliver(peer, manifest, share, now)
            if delivery is None:
                effects += exchange.announcer.announce_to((peer,), known, with_manifest=True)
            else:
                effects.append(ev.ToFetcher(peer, delivery))
        return effects

    @abstractmethod
    def share_of(self, peer: PeerId, manifest: Manifest) -> Sequence[int]:
        """The files that a member's standing request asks for, in the order of sending."""

    def chunks_delivered(self, known: KnownUpdate, files: Sequence[int]) -> list[TransferEffect]:
        """Want those of these files that belong to this peer's share. Their signer sends them."""
        return []

    @abstractmethod
    def chunk_arrived(self, known: KnownUpdate, chunk: int, now: float) -> None:
        """Announce a chunk that was downloaded, to those who may want it from here."""

    # --- messages ----------------------------------------------------------------------------

    @property
    def shares_large_writes(self) -> bool:
        """Whether tens of kilobytes may share a write. They then seem to arrive in no time."""
        return False

    def greet(self, fetcher: ev.FetcherOpened) -> list[TransferEffect]:
        """The first messages to a fetcher that has connected."""
        return []

    def piece_arrived(self, holder: PeerId) -> list[TransferEffect]:
        """React to a holder's piece, after the requests that follow from it were made."""
        return []

    def holder_closed(self, holder: PeerId) -> None:  # noqa: B027
        """Go on without a holder."""

    def take_answer(self, holder: PeerId, message: Message) -> bool:
        """Handle a holder's message; False to let the machine handle it."""
        return False

    def take_request(
        self, fetcher: PeerId, message: Message, now: float
    ) -> Sequence[ev.ExchangeEffect] | None:
        """Answer a fetcher's message; None to let the machine answer it."""
        return None

    def announced(self, message: Have | Availability) -> list[TransferEffect]:
        """React to an announcement that the machine has recorded."""
        return []

    # --- closing a round ---------------------------------------------------------------------

    @property
    def is_averaging(self) -> bool:
        """Whether this peer is computing averages for other members."""
        return False

    def has_collected(self, now: float) -> bool:
        """Whether the members that average for others have stopped waiting for updates."""
        return False

    def begin_exchange(self, now: float) -> None:  # noqa: B027
        """Note that training is over."""

    def review_downlink(self, now: float) -> int:
        """Estimate the downlink again, and return the rate for this peer's record; 0 for none."""
        return 0

    def rounds_to_lag(self) -> int:
        """By how many rounds the others may be ahead before this peer must download their model."""
        return 1

    def should_merge_late(self) -> bool:
        """Whether a peer that missed the deadline merges the round, instead of downloading it."""
        return True

    @abstractmethod
    def progress(self) -> RoundProgress:
        """The progress of the current round."""

    @abstractmethod
    def close_decision(self, now: float) -> Decision | None:
        """Decide whether the round ends now; None to wait."""

    @abstractmethod
    def contributions(self) -> tuple[ev.Contribution, ...]:
        """What each update contributes to the round's result; see ``select_contributions``."""

    def exchange_ended(self, now: float) -> None:  # noqa: B027
        """Note that the round is closed or missed. Its updates are not marked as merged yet."""

    def receipt(self, update: Manifest, close: ev.CloseRound | None) -> Receipt:
        """Return the receipt of this peer's update, and note it for the next round's receipt.

        Args:
            close: None if this peer has missed the end of the round.
        """
        return Receipt(set(range(self.exchange.num_chunks)))  # a late chunk counts in a later round

    def awaited_senders(self) -> Collection[PeerId]:
        """Return the members from which the round needs data next."""
        return self.progress().waiting_for

    def has_delivered(self, member: PeerId) -> bool:
        """Whether the round's result no longer depends on a member."""
        known = self.registry.find(member, self.exchange.round)
        return known is not None and known.is_complete

    def was_cut_off(self, contributions: Sequence[ev.Contribution]) -> bool:
        """Whether the round's result has nothing of any other member."""
        return all(each.manifest.owner == self.local for each in contributions)

    def complete_close(self, close: ev.CloseRound) -> tuple[list[TransferEffect], ev.CloseRound]:
        """Return the effects of closing a round, and its result with the route's part."""
        return [], close
