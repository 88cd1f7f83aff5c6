"""Finds out whether the swarm of a killed peer has gone on, so that the peer may return to it.

Only a member that has met the peer before counts. A bootstrap node remembers swarms that have
ended, and sites that were all killed would find each other again.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    PROTOCOL_ID,
    Alive,
    HasMet,
    Join,
    MemberRequest,
    MemberResponse,
    Refused,
    Welcome,
)
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import JOINING, encode_batch, sign_record
from p2pfl_torrent.core.peers import PeerId, is_hidden
from p2pfl_torrent.core.terms.genesis import Genesis, decode_genesis, encode_terms
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.interfaces import EdgeClosedError, NotAdmittedError
from p2pfl_torrent.overlay.addresses import is_loopback
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import (
    JOIN_TIMEOUT,
    ask_peer,
    load_known_members,
    members_handler,
    parse_nodes,
)

SEARCH_SECONDS = 40.0  # a member behind NAT contacts the peer that it was given within 30 s
PAUSE = 0.5  # seconds between two looks at the connected peers
DIAL_PAUSE = 10.0  # seconds between two dials to a member, below a firewall's usual limit
MAX_DIALS = 16  # at a time
STILL_LOOKING = (
    "An earlier start of this command was in a swarm. This site looks for its members for up to "
    f"{SEARCH_SECONDS:g} s, and begins anew if none answers."
)


class EarlierSwarm:
    """Asks the members in a state directory, and those that dial this peer, with its old key."""

    def __init__(self, local: LocalPeer, genesis: Genesis) -> None:
        self._local = local
        self._genesis = genesis
        self._known: Mapping[PeerId, Sequence[str]] = load_known_members(local.state_dir)
        self._dials = trio.CapacityLimiter(MAX_DIALS)
        self._unanswered = set(self._known)
        self._declined: set[PeerId] = set()
        self._asking: set[PeerId] = set()
        self._scope = trio.CancelScope()
        self._has_gone_on = False

    async def has_gone_on(self) -> bool:
        """Return whether a member answers that has run since before this peer's end."""
        host = self._local.host
        host.set_handler(PROTOCOL_ID, members_handler(host, _decline))
        self._local.traversal.introduce_with(self._register_at_relay)
        with self._scope:
            self._scope.deadline = trio.current_time() + SEARCH_SECONDS
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._ask_callers, nursery)
                await self._dial_members()
                if self._may_have_missed_member():
                    self._local.feed.emit(WarningIssued("looking", STILL_LOOKING), is_urgent=True)
                while self._may_have_missed_member():
                    await trio.sleep(DIAL_PAUSE)
                    await self._dial_members()
                nursery.cancel_scope.cancel()
        return self._has_gone_on

    def _may_have_missed_member(self) -> bool:
        """Whether a silent member may still run. On loopback, a failed dial rules that out."""
        if not self._known:  # the peer was killed before it had stored any
            return self._genesis.terms.rounds.client_num > 1
        nodes = parse_nodes(self._local.config.network.bootstrap).values()
        places = [*self._local.addrs, *(each for addrs in nodes for each in addrs)]
        is_local = all(map(is_loopback, places))
        return any(not is_local or is_hidden(self._known[peer]) for peer in self._unanswered)

    async def _dial_members(self) -> None:
        async def dial(peer: PeerId) -> None:
            async with self._dials:
                await self._ask(peer)

        async with trio.open_nursery() as nursery:
            for peer in sorted(self._unanswered):
                nursery.start_soon(dial, peer)

    async def _ask_callers(self, nursery: trio.Nursery) -> None:
        async def ask(peer: PeerId) -> None:
            await self._ask(peer)
            self._asking.remove(peer)

        while True:
            await trio.sleep(PAUSE)
            connected = set(map(PeerId, self._local.host.connected_peers()))
            for peer in sorted(connected - self._declined - self._asking):
                if peer in self._known or self._local.admission.is_allowed(peer):
                    self._asking.add(peer)
                    nursery.start_soon(ask, peer)

    async def _ask(self, peer: PeerId) -> None:
        request = HasMet(self._genesis.swarm_id)
        addrs = self._known.get(peer, ())
        answer: MemberResponse | None = None
        try:
            answer = await ask_peer(self._local.host, peer, addrs, request, JOIN_TIMEOUT)
        except NotAdmittedError, RemoteProtocolError:
            pass
        except EdgeClosedError:
            return
        if isinstance(answer, Alive) and self._local.admission.is_allowed(peer):
            self._has_gone_on = True
            self._scope.cancel()
        self._unanswered.discard(peer)
        self._declined.add(peer)

    async def _register_at_relay(self, relay: str) -> None:
        """Register at a bootstrap node, which does not relay for a member that has left."""
        host, node = self._local.host, PeerId(relay)
        with suppress(EdgeClosedError, RemoteProtocolError):
            request = Join(encode_terms(self._genesis.terms), b"", b"")
            answer = await ask_peer(host, node, (), request, JOIN_TIMEOUT)
            if isinstance(answer, Welcome) and answer.genesis == self._genesis.encode():
                request = joining_request(self._local, *read_members(answer))
                await ask_peer(host, node, (), request, JOIN_TIMEOUT)


def _decline(request: MemberRequest, sender: PeerId) -> MemberResponse:
    """Refuse a HasMet. Other requests get no answer, so that their senders try again."""
    if isinstance(request, HasMet):
        return Refused("this peer has restarted too")
    raise EdgeClosedError("this peer is not in a swarm yet")


def read_members(welcome: Welcome) -> tuple[Genesis, MemberTable]:
    """Return the swarm that a node has described; RemoteProtocolError if it is malformed."""
    genesis = decode_genesis(welcome.genesis)
    table = MemberTable(genesis.swarm_id, verify)
    table.merge(welcome.statements)
    return genesis, table


def joining_request(local: LocalPeer, genesis: Genesis, table: MemberTable) -> Join:
    """Return the request that lists a peer as joining, given the members that the node knows.

    The node then relays for the peer, although it is not a member yet.
    """
    known = table.get(local.id)
    is_open = genesis.terms.admission.policy == "open"
    record = sign_record(
        local.id,
        genesis.swarm_id,
        known.incarnation + 1 if known else 1,
        JOINING,
        known.joined_round if known else 0,
        local.traversal.addrs,
        local.identity.sign,
        None if is_open else local.admission.machine.credential(local.id),
    )
    return Join(encode_terms(genesis.terms), genesis.encode(), encode_batch([record]))
