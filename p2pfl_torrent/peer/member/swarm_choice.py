"""Ends a peer's joining if it must move to another swarm, or cannot join any."""

from collections.abc import Callable, Sequence

import trio

from p2pfl_torrent.core.errors import JoinError, RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import Welcome
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import (
    PeerDropped,
)
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo, read_welcome
from p2pfl_torrent.store import Store


class SwarmChoice:
    """Reacts to news of other swarms, and of another process with this peer's key.

    Args:
        has_begun: returns whether this peer has begun a round since it was started.
        ban: takes another peer's violation of the protocol.

    Attributes:
        scope: surrounds the joining, and is cancelled once there is a ``result``.
        result: the swarm to move to, or why this peer cannot join; None if it stays.
    """

    def __init__(
        self,
        local: LocalPeer,
        genesis: Genesis,
        store: Store,
        membership: Membership,
        *,
        has_begun: Callable[[], bool],
        ban: Callable[[RemoteProtocolError], None],
    ) -> None:
        self._local = local
        self._genesis = genesis
        self._store = store
        self._membership = membership
        self._has_begun = has_begun
        self._ban = ban
        self.scope = trio.CancelScope()
        self.result: SwarmInfo | JoinError | None = None

    def _interrupt(self, result: SwarmInfo | JoinError) -> None:
        if not isinstance(self.result, JoinError):
            self.result = result
        self.scope.cancel()

    def compare(self, welcome: Welcome, via: PeerId) -> None:
        """Abandon this swarm for another one with the same terms, if that one has a lower rank.

        All peers that learn of both swarms choose the same one.
        """
        if self._has_begun() or self._store.last_round() is not None:
            return  # trained rounds are never given up
        try:
            other = read_welcome(welcome, via, self._genesis.terms)
        except RemoteProtocolError as error:
            self._ban(error.with_peer(via))
            return
        ours = SwarmInfo.create(self._genesis, self._membership.member_table)
        if other.replaces(ours) and other.genesis.swarm_id not in self._local.series.past:
            self._interrupt(other)

    def accept_proposal(self, proposed: Genesis, via: PeerId) -> bool:
        """Move to a newcomer's swarm if it has a lower rank; return whether this peer does so."""
        if proposed.rank < self._genesis.rank:
            self.compare(Welcome(proposed.encode(), b""), via)
        return isinstance(self.result, SwarmInfo) and self.result.genesis == proposed

    def report_shared_identity(self, addrs: Sequence[str]) -> None:
        """Refuse to join if another process has this peer's key. In a later round, only warn."""
        where = f" at {addrs[0]}" if addrs else ""
        reason = (
            f"another running peer{where} has the same identity, {self._local.id}, as after "
            "copying a state directory or a disk image. The other members take both for one peer, "
            "and ignore the data of one of them. Stop the copy, and start it with a new, empty "
            f"state_dir (this peer's is {self._local.state_dir})"
        )
        if self._has_begun():
            self._local.feed.emit(PeerDropped(self._local.id, reason, 0.0))
        else:
            self._interrupt(JoinError(f"This peer cannot join: {reason}."))
