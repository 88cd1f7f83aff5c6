"""Finds the sites that agree, and a run that has begun, by the members protocol.

A bootstrap node keeps one swarm for each name. The sites therefore register under another name than
the run's, and the run can begin while some of them still wait, or after one was killed.
"""

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.agreement.meeting_terms import meeting_terms
from p2pfl_torrent.core.errors import JoinError, RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    Join,
    MemberRequest,
    MemberResponse,
    Mismatch,
    Refused,
    Welcome,
    check_terms,
)
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import LEFT
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import (
    Genesis,
    Terms,
    decode_terms,
    encode_terms,
)
from p2pfl_torrent.core.terms.meanings import AGREED
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.peer.joining.earlier_swarm import joining_request, read_members
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.refusals import NO_MODEL
from p2pfl_torrent.peer.node.swarm_discovery import (
    IS_AGREEING,
    IS_PAST,
    JOIN_TIMEOUT,
    ask_all,
    ask_peer,
    parse_nodes,
    shows_past_swarm,
)

# Requests of a registered site keep a node from forgetting a run whose members have died.
RUN_CONTACT_SECONDS = 20.0
CALL_AGREE = (
    "it calls p2pfl_torrent.agree before it builds its model: make the same call at this site, and "
    "pass on its result's config."
)


@dataclass(frozen=True, slots=True)
class Finding:
    """What a peer has turned out to be.

    Attributes:
        is_agreeing: whether it is a site in a call of ``agree``.
        digest: of its result, if it is a site that has gone on to the run.
        shows_agreed_run: whether it is a member or a node of a run that has a result.
        others: the peers that it knows, if it is a bootstrap node.
        problem: why it is of no use.
    """

    is_agreeing: bool = False
    digest: str = ""
    shows_agreed_run: bool = False
    others: Mapping[PeerId, Sequence[str]] = field(default_factory=dict)
    problem: str = ""


@dataclass(frozen=True, slots=True)
class _Run:
    """A run that a node knows, and until when this site may send it requests as a member."""

    genesis: Genesis
    table: MemberTable
    contact_until: float

    @property
    def is_recent(self) -> bool:
        return trio.current_time() < self.contact_until


class Directory:
    """Asks peers what they are, and registers this site at bootstrap nodes."""

    def __init__(self, local: LocalPeer) -> None:
        self._local = local
        self._nodes = parse_nodes(local.config.network.bootstrap)
        name = local.config.swarm.name
        admission = admission_terms(local.config)
        terms = meeting_terms(name, admission)
        self._run_terms = replace(terms, name=name, admission=admission)
        self._proposal = Genesis(terms, secrets.token_hex(16), local.id, "0" * 64)
        self._runs: dict[PeerId, _Run] = {}  # by the node that knows it
        self._registered: dict[PeerId, Sequence[str]] = {}  # the addresses that each node has got

    def answer(self, request: MemberRequest) -> Refused:
        """Answer a request of the members protocol."""
        if not isinstance(request, Join):
            return Refused(IS_AGREEING)
        if isinstance(refusal := check_terms(request, self._run_terms, self._proposal), Refused):
            return refusal
        theirs = decode_terms(request.terms)
        has_skipped = theirs.model != NO_MODEL and AGREED not in dict(theirs.compared)
        return Refused(CALL_AGREE if has_skipped else IS_AGREEING)

    async def look_at(self, peer: PeerId, addresses: Sequence[str]) -> Finding:
        """Find out what a peer is; JoinError if it has begun the run without an agreement."""
        node = peer, tuple(addresses) or (f"/p2p/{peer}",)
        failures: dict[str, str] = {}
        request = Join(encode_terms(self._run_terms), b"", b"")
        answer = (await ask_all(self._local.host, [node], request, failures)).get(node)
        if answer is None:
            return Finding(problem=f"{peer} cannot be reached: {''.join(failures.values())}")
        if answer == Refused(IS_AGREEING):
            return Finding(is_agreeing=True)
        if await shows_past_swarm(self._local.host, node, answer, self._local.series.past):
            return Finding(problem=f"{peer} cannot agree yet: {IS_PAST}")
        has_agreed = False
        try:
            if isinstance(answer, Mismatch):
                has_agreed = AGREED in dict(decode_terms(answer.terms).compared)
            else:
                self._runs.pop(peer, None)
            if peer in self._nodes and (others := await self._register(peer)) is not None:
                if isinstance(answer, Mismatch):
                    others |= await self._members_of_run(peer, answer.terms)
                return Finding(others=others, shows_agreed_run=has_agreed)
            if isinstance(answer, Mismatch):
                return await self._look_at_run(peer, decode_terms(answer.terms))
        except EdgeClosedError, RemoteProtocolError:
            pass  # the next look reports it, if it lasts
        if isinstance(answer, Refused):
            return Finding(problem=f"{peer} refused: {answer.reason}")
        return Finding(shows_agreed_run=has_agreed)

    async def introduce(self, relay: str) -> None:
        """Register in the run at a node, which relays only between the members of one swarm."""
        node = PeerId(relay)
        if (run := self._runs.get(node)) and run.is_recent:
            with suppress(EdgeClosedError, RemoteProtocolError):
                await self._ask(node, joining_request(self._local, run.genesis, run.table))

    async def _register(self, node: PeerId) -> dict[PeerId, Sequence[str]] | None:
        """Return the sites that have registered at a node; None if it is no bootstrap node."""
        request = Join(encode_terms(self._proposal.terms), self._proposal.encode(), b"")
        if not isinstance(answer := await self._ask(node, request), Welcome):
            return None
        genesis, table = read_members(answer)
        addresses = self._local.traversal.addrs
        if self._local.id not in table or self._registered.get(node) != addresses:
            request = joining_request(self._local, genesis, table)
            if isinstance(answer := await self._ask(node, request), Welcome):
                self._registered[node] = addresses
                _, table = read_members(answer)  # another site may have registered meanwhile
        return _addresses_in(table)

    async def _members_of_run(self, peer: PeerId, terms: bytes) -> dict[PeerId, Sequence[str]]:
        until = trio.current_time() + RUN_CONTACT_SECONDS
        if (run := self._runs.get(peer)) and run.genesis.terms == decode_terms(terms):
            if self._local.id in run.table:
                if not run.is_recent:
                    return _addresses_in(run.table)
                until = run.contact_until
        if not isinstance(answer := await self._ask(peer, Join(terms, b"", b"")), Welcome):
            return {}
        genesis, table = read_members(answer)
        if peer in self._nodes:
            self._runs[peer] = _Run(genesis, table, until)
        return _addresses_in(table)

    async def _look_at_run(self, site: PeerId, theirs: Terms) -> Finding:
        if digest := dict(theirs.compared).get(AGREED):
            return Finding(digest=digest, shows_agreed_run=True)
        if site not in await self._members_of_run(site, encode_terms(theirs)):
            return Finding()  # it still looks for its swarm, and this site will refuse it
        # From this request, the site learns why it waits in vain.
        ours = replace(theirs, compared=(*theirs.compared, (AGREED, "pending")))
        await self._ask(site, Join(encode_terms(ours), b"", b""))
        raise JoinError(
            f"{site} has begun the run without p2pfl_torrent.agree: call it at every site or at "
            "none, and start them again."
        )

    async def _ask(self, peer: PeerId, request: Join) -> MemberResponse:
        addresses = self._nodes.get(peer, ())
        return await ask_peer(self._local.host, peer, addresses, request, JOIN_TIMEOUT)


def _addresses_in(table: MemberTable) -> dict[PeerId, Sequence[str]]:
    return {PeerId(record.peer): record.multiaddrs for record in table if record.status != LEFT}
