"""Decides which peers may open streams with a host."""

from typing import Protocol


class AccessPolicy(Protocol):
    """Decides which peers may have streams with this host.

    Other peers can connect, but find only the protocols that are public. The host opens no stream
    to them by itself, not even for gossip.
    """

    def is_allowed(self, peer_id: str) -> bool:
        """Whether this peer may have streams. Called for each stream, so it must be quick."""
        ...

    async def authorize(self, peer_id: str, protocol: str) -> None:
        """Awaited before a stream is opened: makes sure that both sides allow each other.

        Raises:
            NotAdmittedError: one side does not allow the other.
        """
        ...

    def stream_accepted(self, peer_id: str, protocol: str) -> None:
        """Called when a peer has opened a stream for a protocol that is not public."""
        ...


class AllowAll:
    """Allows every peer."""

    def is_allowed(self, peer_id: str) -> bool:
        """Return True."""
        return True

    async def authorize(self, peer_id: str, protocol: str) -> None:
        """Do nothing, since every peer is allowed."""

    def stream_accepted(self, peer_id: str, protocol: str) -> None:
        """Do nothing."""
