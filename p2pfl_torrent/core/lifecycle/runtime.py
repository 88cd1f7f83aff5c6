"""The interface between the lifecycle and the program that runs it."""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Protocol

from p2pfl_torrent.core.exchange.exchange_events import (
    CloseRound,
    ExchangeEvent,
    MissedRound,
    RoundOpened,
)
from p2pfl_torrent.core.lifecycle.model_votes import Claim
from p2pfl_torrent.core.membership.activity import Activity
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import PeerEvent


@dataclass(frozen=True, slots=True)
class OwnState:
    """The start weights of a round that this peer has stored.

    Attributes:
        base_hash: hash of the weights.
        is_taken: whether they came from other members, instead of being averaged here.
    """

    round: int
    base_hash: bytes
    is_taken: bool = False


@dataclass(frozen=True, slots=True)
class TakenState:
    """The start weights of a round, taken from other members.

    Attributes:
        attested: whether a quorum of the members that were asked has these weights.
        seal: as in ``Claim``.
        behind: rounds that the others had gone on from there when the download ended.
        seconds: that the download has taken.
    """

    round: int
    base_hash: bytes
    arrays: dict[str, Array]
    attested: bool
    seal: bytes = b""
    behind: int = 0
    seconds: float = 0.0


class Runtime(Protocol):
    """Carries out what the lifecycle decides.

    Times are seconds of a monotonic clock. Any coroutine may be cancelled while it waits.
    """

    def now(self) -> float:
        """The current time."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait for some time."""
        ...

    def emit(self, event: PeerEvent) -> None:
        """Report an event to the user."""
        ...

    def log(self, text: str) -> None:
        """Log a decision and its reason at debug level, for maintainers."""
        ...

    # --- other members -----------------------------------------------------------------------

    def others(self) -> list[PeerId]:
        """The other live members, neighbours first."""
        ...

    def neighbours(self) -> list[PeerId]:
        """The other live members to which this peer has a connection."""
        ...

    def set_ready(self, round: int) -> None:
        """Announce that this peer takes part, and from which round on others should wait for it."""
        ...

    def set_activity(self, activity: Activity | None) -> None:
        """Announce what this peer is doing; None to withdraw that."""
        ...

    def set_downlink(self, rate: int) -> None:
        """Announce a slow downlink in bytes per second; 0 to withdraw that."""
        ...

    async def open_edges(self, until: float) -> None:
        """Wait until the edges to all neighbours are open, or until a time."""
        ...

    async def ask_claims(
        self, members: Sequence[PeerId], patience: float
    ) -> Mapping[PeerId, Claim]:
        """Ask some of the members for their round; returns the answers that arrive in time."""
        ...

    async def fetch_state(
        self,
        holders: Callable[[], Sequence[PeerId]],
        base_hash: bytes,
        until: float,
        *,
        is_final: bool = False,
    ) -> dict[str, Array] | None:
        """Download the weights with this hash; None if they do not arrive in time.

        Args:
            is_final: they are the result of the run, and get at least ``FINAL_PATIENCE``.
        """
        ...

    async def fetch_by_patches(
        self, holders: Callable[[], Sequence[PeerId]], base_hash: bytes, patience: float
    ) -> dict[str, Array] | None:
        """As ``fetch_state``, but only if patches lead there from the weights that it last got."""
        ...

    def bytes_sent(self) -> int:
        """Bytes of updates and weights that others have downloaded from this peer."""
        ...

    def downloaders(self) -> Set[PeerId]:
        """The peers that are downloading weights from this peer now."""
        ...

    # --- rounds ------------------------------------------------------------------------------

    async def fetch_initial_state(self, until: float) -> OwnState | None:
        """Get the start weights of round 1 from the user or another member; None if not in time."""
        ...

    def begin_round(self, opened: RoundOpened) -> None:
        """Delete old updates, add them to the event, and begin its round in the whole peer."""
        ...

    def feed(self, event: ExchangeEvent) -> None:
        """Pass an event to the exchange machine, and carry out its effects."""
        ...

    async def outcome(self) -> CloseRound | MissedRound:
        """Wait until the exchange is over. Until the next round, returns the same effect again."""
        ...

    async def store_taken(self, taken: TakenState, seal: bytes) -> None:
        """Store start weights from other members as the result of the round before.

        Args:
            seal: their seal, encoded; empty if this peer does not have it.
        """
        ...

    async def record_merged(self) -> None:
        """Store which updates earlier aggregates contain, so that none is merged again."""
        ...
