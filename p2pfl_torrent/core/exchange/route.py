"""The interface between the exchange machine and the route that it holds."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence, Set
from typing import Any, ClassVar, NamedTuple

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_events import Effects
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.mode import Mode
from p2pfl_torrent.core.exchange.round_closing import Decision, RoundProgress
from p2pfl_torrent.core.exchange.sealing import Sealing
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.seal import SignedSeal
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import NO_NEEDS, Manifest, OwnerNeeds
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate


class OfferedFiles(NamedTuple):
    """The files that an update has of each chunk.

    Attributes:
        depths: at which the files end, the least first. A file has the layers that those before it
            lack, or the exact values.
        needs: for leads, which choose among these files.
    """

    depths: Sequence[int]
    needs: OwnerNeeds = NO_NEEDS


class RoundOutcome(NamedTuple):
    """The route's part of ``CloseRound``, which describes the fields of the same names.

    Attributes:
        is_connected: whether this peer was not cut off, even if no other member contributes.
        reports: the lines for the log, and the events for the user.
    """

    contributions: tuple[ev.Contribution, ...]
    seal: SignedSeal | None = None
    averages: Mapping[int, ChunkSource] | None = None
    unconfirmed: int = 0
    is_connected: bool = False
    reports: Sequence[ev.ExchangeEffect] = ()


class Route(ABC):
    """Decides which chunks a peer fetches and announces, and when its round has enough of them.

    The machine reports what happens, and calls ``advance`` after each event. If anything that
    matters to the round has changed, it requests the ``verdict``, and may then ``close`` the round.

    Attributes:
        picker_settings: the fields of ``PickerPolicy`` that this route sets.
        sealing: None without a common model.
    """

    mode: ClassVar[Mode]
    picker_settings: ClassVar[Mapping[str, Any]] = {}
    sealing: Sealing | None = None

    def __init__(self, exchange: ExchangeState) -> None:
        self.exchange = exchange
        self.local = exchange.local
        self.registry = exchange.registry

    # --- events ------------------------------------------------------------------------------

    @abstractmethod
    def on_members_changed(self, roster: ev.RosterUpdated) -> Effects:
        """Go on with the members that the exchange now has."""

    @abstractmethod
    def on_round_opened(self, event: ev.RoundOpened, now: float) -> Effects:
        """Begin a round."""

    @abstractmethod
    def on_published(self, known: KnownUpdate, now: float, *, is_new: bool) -> Effects:
        """Send this peer's update; ``is_new`` unless it is ahead, or from before a restart."""

    def on_training_ended(self, now: float) -> bool:
        """Begin the exchange. Returns whether to merge the round even if its deadline is over."""
        return True

    def on_exchange_ended(self, now: float) -> None:  # noqa: B027
        """Note that the round is missed, or is about to be closed."""

    @abstractmethod
    def on_manifest(self, manifest: Manifest, via: PeerId, now: float) -> Effects:
        """Handle a new, verified manifest. An update is in the registry, unless it is excluded."""

    @abstractmethod
    def on_delivery(self, known: KnownUpdate, files: Sequence[int]) -> Effects:
        """Note that a holder is sending these files, by this peer's standing request."""

    @abstractmethod
    def on_piece(self, holder: PeerId, completed: ev.StoreComplete | None, now: float) -> Effects:
        """Note a holder's piece, and announce the chunk that it has completed, if any."""

    def intercept(self, event: ev.ExchangeEvent, now: float) -> Effects | None:
        """Handle a message, job or stored manifest that only this route has; None for others.

        It also sees announcements, new fetchers and lost holders before the machine does.
        """
        return None

    @abstractmethod
    def advance(self, now: float) -> Effects:
        """Do what is due."""

    @abstractmethod
    def next_wakeup(self, now: float) -> float:
        """Return when to call ``advance`` at the latest."""

    # --- what to exchange --------------------------------------------------------------------

    def partners(self, round: int) -> Set[PeerId]:
        """Return the members whose updates this peer needs in a round, if they take part."""
        return self.exchange.group.members.keys()

    @abstractmethod
    def wanted_by(self, peer: PeerId, manifest: Manifest) -> Bitfield:
        """Return the files that a fetcher or this peer wants now. Callers must not change them."""

    def choose_offer(self, now: float, is_jump: bool) -> OfferedFiles:
        """Choose what this peer's next update has, if the codec has layers.

        Args:
            is_jump: whether its change is far larger than this peer's recent ones.
        """
        raise NotImplementedError

    def review_downlink(self, now: float) -> int:
        """Estimate the downlink again, and return the rate for this peer's record; 0 for none."""
        return 0

    # --- the verdict -------------------------------------------------------------------------

    @abstractmethod
    def progress(self) -> RoundProgress:
        """Measure the current round."""

    @abstractmethod
    def has_delivered(self, member: PeerId) -> bool:
        """Whether the round's result no longer depends on a member."""

    @abstractmethod
    def verdict(self, now: float) -> Decision | None:
        """Decide whether the round ends now; None to wait."""

    @abstractmethod
    def close(self) -> RoundOutcome:
        """End the round, and return what its result is made of."""
