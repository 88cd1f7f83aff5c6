"""The parts of a site's peer, and how every rank of the site gets an answer from them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.model.local_model import LocalModel
from p2pfl_torrent.peer.model.network_thread import NetworkThread
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.peer.progress_output import ProgressOutput
from p2pfl_torrent.peer.restart import Restart

SiteCall = Callable[[str, Callable[[], Any], Any], Any]
"""Runs a function at rank 0 and returns its result at every rank, as ``SiteRanks.call``."""


@dataclass(frozen=True, slots=True)
class SiteParts:
    """The parts of a `Peer`. In a site with several processes, only rank 0 has them."""

    model: LocalModel
    runner: PeerRunner
    restart: Restart
    output: ProgressOutput
    thread: NetworkThread
    feed: EventFeed

    @property
    def member(self) -> SwarmMember:
        """This peer in its swarm; PeerStoppedError before it joins one."""
        return self.runner.member

    def issue_warnings(self) -> None:
        """Issue the peer's pending warnings in the program's thread."""
        self.feed.warnings.issue()


def call_directly(name: str, function: Callable[[], Any], kind: Any) -> Any:
    """The `SiteCall` of a site with one process."""
    return function()


def ask_first_rank[T](
    parts: SiteParts | None,
    call: SiteCall,
    name: str,
    function: Callable[[SiteParts], T],
    kind: Any,
) -> T:
    """Return at every rank what a function returns for the parts at rank 0.

    Args:
        name: the user's call, for error messages.
        kind: the type of the result.
    """

    def run() -> T:
        assert parts is not None, "only rank 0 runs this"
        return function(parts)

    return cast("T", call(name, run, kind))
