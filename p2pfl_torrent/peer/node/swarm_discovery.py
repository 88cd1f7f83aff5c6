"""Finds a peer's swarm through bootstrap nodes, and connects the members protocol to the host."""

import hashlib
import random
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from pathlib import Path

import trio
from multiaddr import Multiaddr

from p2pfl_torrent.config import explain_differences
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.config.term_differences import advise
from p2pfl_torrent.core.errors import (
    ConfigError,
    GenesisMismatchError,
    JoinError,
    RemoteProtocolError,
    quoted,
)
from p2pfl_torrent.core.lifecycle.backoff import doubling_pauses
from p2pfl_torrent.core.lifecycle.model_votes import MAX_ASKED
from p2pfl_torrent.core.membership.member_messages import (
    MAX_REFUSAL,
    Join,
    MemberRequest,
    MemberResponse,
    Mismatch,
    Refused,
    SwarmRank,
    Welcome,
    has_other_schedule,
    replaces,
    swarm_rank,
)
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import LEFT
from p2pfl_torrent.core.peers import CIRCUIT, PeerId
from p2pfl_torrent.core.terms.genesis import (
    Genesis,
    Terms,
    decode_genesis,
    decode_terms,
    encode_terms,
)
from p2pfl_torrent.core.terms.meanings import AGREED
from p2pfl_torrent.drivers.interfaces import EdgeClosedError, NotAdmittedError
from p2pfl_torrent.overlay.addresses import group_by_peer
from p2pfl_torrent.overlay.connection.websocket_transport import with_tls
from p2pfl_torrent.overlay.host import Host, StreamHandler
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.overlay.pubsub.gossip import Gossip
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.peer.node.adapters import StreamAdapter, open_stream
from p2pfl_torrent.peer.node.admission_controller import ask_refusal_reason
from p2pfl_torrent.protocols.member_protocol import (
    PROTOCOL_ID,
    MemberRequestHandler,
    RequestLimits,
    request_members,
    serve_members,
)
from p2pfl_torrent.store import load_addresses

JOIN_TIMEOUT = 10.0  # seconds for one answer of a bootstrap node, dialling included
GRACE_PERIOD = 1.0  # seconds in which the others may still answer after one knows the swarm
HTTPS_PORT = 443
RETRY_PAUSE = 0.5  # seconds before the second attempt; doubles each time
LONGEST_PAUSE = 2.0  # seconds between two requests for the members of a swarm that has none yet
MAX_MISSES = 4  # such requests in a row without that swarm in the answer, before a peer stops
NOT_STARTED = "no peer has started"  # begins the refusals of peers and of bootstrap nodes
IS_AGREEING = f"{NOT_STARTED} the run there, since that site is still in agree"
IS_PAST = "it is still in this site's previous experiment"
# A refusal has only a text. These begin that of a peer whose swarm has another name.
OTHER_SWARM = ("this peer is in the swarm ", "This peer is not in the swarm ", "It runs the swarm ")


class BootstrapUnreachableError(JoinError):
    """No bootstrap node answered."""


class OtherRunError(JoinError):
    """All nodes that answered have refused, and one of them is in a swarm with another name."""


@dataclass(frozen=True, slots=True)
class SwarmInfo:
    """A swarm that this peer can join, with its members' signed statements.

    Attributes:
        via: the peer that described the swarm; None if this peer knew it, or started it.
        rank: if there are several swarms with the same terms, the one with the lowest rank
            continues.
    """

    genesis: Genesis
    statements: bytes
    via: PeerId | None
    rank: SwarmRank

    @classmethod
    def create(
        cls,
        genesis: Genesis,
        member_table: MemberTable,
        statements: bytes = b"",
        via: PeerId | None = None,
    ) -> SwarmInfo:
        """Create a `SwarmInfo` and compute its rank."""
        return cls(genesis, statements, via, swarm_rank(genesis, member_table))

    @property
    def has_started(self) -> bool:
        """Whether enough members are ready for round 1, or a round has already been finished."""
        return not self.rank[0]

    def replaces(self, other: SwarmInfo) -> bool:
        """Whether the members of the other swarm move to this one."""
        return replaces(self.genesis, self.rank, other.genesis, other.rank)


class HostMemberNetwork:
    """Sends requests of the members protocol and gossips statements, over one host.

    Args:
        on_failure: called with the peer and the reason if a request gets no answer.
    """

    def __init__(
        self, host: Host, gossip: Gossip, topic: str, on_failure: Callable[[PeerId, str], object]
    ) -> None:
        self._on_failure = on_failure
        self._host = host
        self._gossip = gossip
        self._topic = topic

    async def request(
        self, peer: PeerId, addrs: Sequence[str], request: MemberRequest, timeout: float
    ) -> MemberResponse:
        """As ``MemberNetwork.request``."""
        try:
            return await ask_peer(self._host, peer, addrs, request, timeout)
        except EdgeClosedError as error:
            self._on_failure(peer, str(error))
            raise

    async def gossip(self, data: bytes, holders: Set[PeerId]) -> None:
        """As ``MemberNetwork.gossip``."""
        await self._gossip.send_to_mesh(self._topic, data, except_to=holders)

    def num_received(self, peer: PeerId) -> int:
        """As ``MemberNetwork.num_received``."""
        return self._host.num_received(peer)


async def ask_peer(
    host: Host, peer: PeerId, addrs: Sequence[str], request: MemberRequest, timeout: float
) -> MemberResponse:
    """Send a request of the members protocol on its own stream, and return the answer.

    Raises:
        EdgeClosedError: the peer cannot be reached, or does not answer within ``timeout`` seconds.
        RemoteProtocolError: the answer is malformed.
    """
    with trio.move_on_after(timeout):
        stream = await open_stream(host, peer, addrs, PROTOCOL_ID)
        try:
            return await request_members(stream, request, timeout)
        finally:
            await stream.reset()
    raise EdgeClosedError(f"no answer in {timeout:g} s")


def parse_bootstrap(addrs: Sequence[str]) -> list[tuple[PeerId, str]]:
    """Return the peer and the multiaddr of each address; ConfigError if one has no peer id."""
    result = []
    for text in map(without_secret, addrs):
        try:
            address = Multiaddr(text)
            peer = address.get_peer_id()
        except Exception as error:  # multiaddr and its codecs raise many types
            hint = ""
            if text.startswith("/dns"):
                hint = ": host names have letters, digits, hyphens and dots"
            raise ConfigError(
                f"network.bootstrap: {quoted(text)} is not a multiaddress{hint}."
            ) from error
        if peer is None:
            raise ConfigError(
                f"network.bootstrap: {text} has no peer id: give the whole address that the other "
                "peer printed, ending in /p2p/ and its id."
            )
        result.append((PeerId(peer), text))
    return result


def parse_nodes(addrs: Sequence[str], without: str = "") -> dict[PeerId, tuple[str, ...]]:
    """Return the addresses of each peer in a list like ``network.bootstrap``, except one peer's."""
    return group_by_peer(node for node in parse_bootstrap(addrs) if node[0] != without)


def load_known_members(state_dir: Path) -> dict[PeerId, list[str]]:
    """Load the members' addresses stored before a restart, without those that cannot be dialled."""
    found: dict[PeerId, list[str]] = {}
    for peer, addresses in load_addresses(state_dir).items():
        for address in addresses:
            try:
                named = [node for node, _ in parse_bootstrap([address])]
            except ConfigError:
                continue  # a member may have announced a wrong address
            if named == [peer]:
                found.setdefault(PeerId(peer), []).append(address)
    return found


def sample_addresses(members: Mapping[PeerId, Sequence[str]], rng: random.Random) -> list[str]:
    """Return the addresses of a random sample of members, enough to find the swarm again."""
    chosen = rng.sample(sorted(members), min(MAX_ASKED, len(members)))
    return [address for peer in chosen for address in members[peer]]


def members_handler(host: Host, answer: MemberRequestHandler) -> StreamHandler:
    """Return a handler of the members protocol. It disconnects peers that break the protocol."""
    limits = RequestLimits()

    async def serve(stream: Stream) -> None:
        port = StreamAdapter(stream)
        try:
            await serve_members(port, answer, limits.for_peer(port.remote))
        except RemoteProtocolError:
            await host.disconnect(port.remote)

    return serve


def new_swarm(genesis: Genesis) -> SwarmInfo:
    """Return a new swarm, which no other peer knows yet."""
    return SwarmInfo.create(genesis, MemberTable(genesis.swarm_id, verify))


async def find_swarm(
    host: Host,
    bootstrap: Sequence[str],
    terms: Terms,
    proposed: Genesis,
    attempts: int,
    *,
    is_restart: bool = False,
    past: Set[bytes] = frozenset(),
) -> SwarmInfo:
    """Find the swarm with these terms. If no bootstrap node knows one, start it with ``proposed``.

    All bootstrap nodes are asked before anything is proposed: otherwise a slow or restarting one
    would lead to a second swarm. The genesis that is found may have another schedule; see
    ``find_other_schedule``.

    Args:
        is_restart: ``proposed`` is this peer's swarm from before a restart. It needs no
            confirmation. Another swarm is returned only if that has started, and no node knows
            this one.
        past: the ids of swarms that this peer must not enter. A node that still has one of them
            counts as one that has not started yet.

    Raises:
        ConfigError: an address is malformed.
        GenesisMismatchError: the swarm with this name has other terms.
        JoinError: no bootstrap node answered, all refused, or two such swarms have started.
    """
    listed = parse_nodes(bootstrap)
    # Sorted, so that peers which propose a swarm at the same time do so at the same bootstrap node.
    nodes = sorted(node for node in listed.items() if node[0] != host.peer_id)
    request = Join(encode_terms(terms), b"", b"")
    failures: dict[str, str] = {}
    answers: dict[_BootstrapNode, MemberResponse] = {}
    found: list[SwarmInfo] = []
    pauses = doubling_pauses(RETRY_PAUSE)
    for attempt in range(1 if is_restart else attempts):
        if attempt:
            await trio.sleep(next(pauses))
        answers = await _ask_with_any_schedule(host, nodes, request, failures)
        for node, answer in list(answers.items() if past else ()):
            if await shows_past_swarm(host, node, answer, past):
                del answers[node]
                failures[node[1][0]] = IS_PAST
            elif isinstance(answer, Mismatch):  # a member reports only a peer's last request
                await ask_all(host, [node], request, {})
        found = _swarms_in(answers, terms, failures)
        if found or len(answers) == len(nodes):
            break
    found = found or await _propose(host, list(answers), terms, proposed, failures)
    found = [swarm for swarm in found if swarm.genesis.swarm_id not in past]
    may_be_first = is_restart or host.peer_id in listed  # the others will find this peer
    if nodes and not found and not may_be_first:
        raise BootstrapUnreachableError(_unreachable_message(failures, attempts))
    own = [swarm for swarm in found if is_restart and swarm.genesis == proposed]
    swarm = _lowest_ranked(own or found or [new_swarm(proposed)])
    keeps_own = is_restart and swarm.genesis != proposed and not swarm.has_started
    return new_swarm(proposed) if keeps_own else swarm


async def shows_past_swarm(
    host: Host, node: _BootstrapNode, answer: MemberResponse, past: Set[bytes]
) -> bool:
    """Return whether a node's answer to a Join may be about one of the swarms with these ids.

    A Mismatch has only the terms, so the node is asked again with them. If it then names no swarm,
    it has just left one.
    """
    if not past:
        return False
    if isinstance(answer, Mismatch):
        second = (await ask_all(host, [node], Join(answer.terms, b"", b""), {})).get(node)
        if not isinstance(second, Welcome):
            return True
        answer = second
    return isinstance(answer, Welcome) and hashlib.sha256(answer.genesis).digest() in past


async def find_started_swarm(
    host: Host, bootstrap: Sequence[str], terms: Terms
) -> SwarmInfo | None:
    """Ask once for the swarm with these terms, without proposing one; None if no node knows it.

    Raises:
        GenesisMismatchError: the swarm with this name has other terms.
        JoinError: every node that answers refuses to admit this peer.
    """
    nodes = list(parse_nodes(bootstrap, without=host.peer_id).items())
    answers = await _ask_with_any_schedule(host, nodes, Join(encode_terms(terms), b"", b""), {})
    refusals: dict[str, str] = {}
    found = _swarms_in(answers, terms, refusals)
    if not found and refusals and not any(NOT_STARTED in each for each in refusals.values()):
        raise _refused_error(refusals)
    return _lowest_ranked(found) if found else None


def _refused_error(refusals: Mapping[str, str]) -> JoinError:
    """Give each reason once, with the first node that has sent it."""
    first = {reason: address for address, reason in reversed(list(refusals.items()))}
    text = "; ".join(f"{address} refused: {reason}" for reason, address in reversed(first.items()))
    if any(reason.startswith(OTHER_SWARM) for reason in first):
        return OtherRunError(text)
    return JoinError(text)


def _unreachable_message(failures: Mapping[str, str], attempts: int) -> str:
    reasons = "; ".join(
        reason if address in reason else f"{address}: {reason}"
        for address, reason in failures.items()
    )
    tries = "1 attempt" if attempts == 1 else f"{attempts} attempts"
    return (
        f"No bootstrap peer could be reached after {tries}: {reasons}. Check "
        f"network.bootstrap, and that the peer there is running.{_tls_hint(failures)}"
    )


def _tls_hint(failures: Mapping[str, str]) -> str:
    """Suggest TLS if a firewall may have ended a plain connection to the port for HTTPS."""
    for address in failures:
        if f"/tcp/{HTTPS_PORT}/p2p/" in address and CIRCUIT not in address:
            return (
                " This network may let only TLS through, or have a proxy (HTTPS_PROXY): if its "
                f"staff agree, use {with_tls(address)}, followed by the address's secret if it "
                "has one."
            )
    return ""


_BootstrapNode = tuple[PeerId, tuple[str, ...]]
"""A bootstrap node and its addresses. Messages name it by the first."""


async def _propose(
    host: Host,
    nodes: Sequence[_BootstrapNode],
    terms: Terms,
    proposed: Genesis,
    failures: dict[str, str],
) -> list[SwarmInfo]:
    """Propose a swarm to one bootstrap node after the other, and return the swarms they have then.

    If a node has meanwhile adopted another peer's proposal, that swarm is proposed to the next
    nodes. A node that has stopped in the meantime is added to ``failures``.

    Raises:
        JoinError: all nodes that answer refuse.
    """
    found: list[SwarmInfo] = []
    refusals: dict[str, str] = {}
    for node in nodes:
        genesis = found[0].genesis if found else proposed
        request = Join(encode_terms(genesis.terms), genesis.encode(), b"")
        answers = await _ask_with_any_schedule(host, [node], request, failures)
        found += _swarms_in(answers, terms, refusals)
    if refusals and not found:
        raise _refused_error(refusals)
    return found


async def find_other_schedule(
    host: Host, swarm: SwarmInfo, terms: Terms, *, is_newcomer: bool
) -> Terms | None:
    """Ask members for their schedule. Returns their terms if none that answers has this peer's.

    A genesis has the schedule with which the swarm began, and a bootstrap node knows no other. So
    a newcomer waits until it knows a member.

    Raises:
        JoinError: the swarm still has no member after ``federate.join_timeout``.
    """
    if is_newcomer:
        swarm = await _wait_for_members(host, swarm, terms)
    answers = await ask_all(
        host, _some_members(host, swarm), Join(encode_terms(terms), b"", b""), {}
    )
    if any(isinstance(answer, Welcome) for answer in answers.values()):
        return None
    mismatches = (answer for answer in answers.values() if isinstance(answer, Mismatch))
    return next((decode_terms(m.terms) for m in mismatches if has_other_schedule(m, terms)), None)


async def offer_swarm(host: Host, found: SwarmInfo, proposed: Genesis) -> SwarmInfo:
    """Ask the members of a swarm to move to one with a lower ``Genesis.rank``.

    Returns the swarm to join: ``found`` if its rank is as low, or if its members already train.
    """
    own = new_swarm(proposed)
    if found.genesis.rank <= proposed.rank or not own.replaces(found):
        return found
    request = Join(encode_terms(proposed.terms), proposed.encode(), b"")
    answers = await ask_all(host, _some_members(host, found), request, {})
    return _lowest_ranked(_swarms_in(answers, proposed.terms, {}) or [own])


def _some_members(host: Host, swarm: SwarmInfo) -> list[_BootstrapNode]:
    """Return members to ask, beginning with the one that has described the swarm."""
    table = MemberTable(swarm.genesis.swarm_id, verify)
    table.merge(swarm.statements)
    nodes = [
        (PeerId(record.peer), record.multiaddrs)
        for record in table
        if record.status != LEFT and record.multiaddrs and record.peer != host.peer_id
    ]
    return sorted(nodes, key=lambda node: node[0] != swarm.via)[:MAX_ASKED]


async def _wait_for_members(host: Host, swarm: SwarmInfo, terms: Terms) -> SwarmInfo:
    """Ask the peer that described a swarm until it knows a member, or no longer knows the swarm.

    Members propose their swarm to a bootstrap node first, and register there when they have joined.

    Raises:
        JoinError: neither has happened within ``federate.join_timeout``.
    """
    if swarm.via is None:
        return swarm
    via = [(swarm.via, (f"/p2p/{swarm.via}",))]
    request = Join(encode_terms(swarm.genesis.terms), b"", b"")
    patience = terms.rounds.join_timeout
    until = trio.current_time() + patience
    pauses = doubling_pauses(RETRY_PAUSE, LONGEST_PAUSE)
    misses = 0
    while not swarm.statements and misses < MAX_MISSES:
        if trio.current_time() >= until:
            raise JoinError(
                f"No member of the swarm {terms.name!r} has registered at {swarm.via} within "
                f"{patience:g} s (federate.join_timeout), so this peer cannot compare its settings "
                "with theirs. The swarm began with others: "
                f"{explain_differences(terms, swarm.genesis.terms)}. See that another member runs, "
                "and start this peer again."
            )
        await trio.sleep(next(pauses))
        found = _swarms_in(await _ask_with_any_schedule(host, via, request, {}), terms, {})
        same = [each for each in found if each.genesis == swarm.genesis]
        swarm, misses = (same[0], 0) if same else (swarm, misses + 1)
    return swarm


async def _ask_with_any_schedule(
    host: Host, nodes: Sequence[_BootstrapNode], request: Join, failures: dict[str, str]
) -> dict[_BootstrapNode, MemberResponse]:
    """Ask all nodes. If one has a swarm with another schedule, ask it again for that swarm."""
    answers = await ask_all(host, nodes, request, failures)
    terms = decode_terms(request.terms)
    for node, answer in answers.items():
        if isinstance(answer, Mismatch) and has_other_schedule(answer, terms):
            again = await ask_all(host, [node], Join(answer.terms, request.genesis, b""), {})
            if isinstance(again.get(node), Welcome):
                answers[node] = again[node]
    return answers


async def ask_all(
    host: Host, nodes: Sequence[_BootstrapNode], request: Join, failures: dict[str, str]
) -> dict[_BootstrapNode, MemberResponse]:
    """Ask all nodes. Once one knows the swarm, the others get ``GRACE_PERIOD`` more seconds."""
    answers: dict[_BootstrapNode, MemberResponse] = {}
    terms = decode_terms(request.terms)
    async with trio.open_nursery() as nursery:

        async def ask_one(node: _BootstrapNode) -> None:
            peer, addresses = node
            try:
                answer = await ask_peer(host, peer, addresses, request, JOIN_TIMEOUT)
            except NotAdmittedError as error:
                answer = Refused(str(error)[:MAX_REFUSAL])
            except (EdgeClosedError, RemoteProtocolError) as error:
                # A peer of a closed swarm has presented its credential, and would have got a
                # refusal then. Asking without one would make a bootstrap node forget it.
                is_open = terms.admission.policy == "open"
                refusal = await ask_refusal_reason(host, peer, terms.name) if is_open else None
                if refusal is None:
                    failures[addresses[0]] = str(error)
                    return
                answer = Refused(refusal[:MAX_REFUSAL])
            if answer == Refused(IS_AGREEING) and AGREED in dict(terms.compared):
                failures[addresses[0]] = IS_AGREEING  # it is asked again, as if it were starting
                return
            answers[node] = answer
            if isinstance(answer, Welcome):
                scope = nursery.cancel_scope
                scope.deadline = min(scope.deadline, trio.current_time() + GRACE_PERIOD)

        for node in nodes:
            nursery.start_soon(ask_one, node)
    return {node: answers[node] for node in nodes if node in answers}


def _swarms_in(
    answers: Mapping[_BootstrapNode, MemberResponse], terms: Terms, failures: dict[str, str]
) -> list[SwarmInfo]:
    """Return the swarms in the answers. Reasons of nodes that know none are added to ``failures``.

    Raises:
        GenesisMismatchError: there is no such swarm, but one with the same name and other terms.
    """
    found: list[SwarmInfo] = []
    mismatch: GenesisMismatchError | None = None
    for (peer, (address, *_)), answer in answers.items():
        try:
            if isinstance(answer, Welcome):
                found.append(read_welcome(answer, peer, terms))
            elif isinstance(answer, Mismatch):
                mismatch = mismatch_error(terms, decode_terms(answer.terms), address)
            elif isinstance(answer, Refused):
                failures[address] = answer.reason
            else:
                raise RemoteProtocolError(f"{type(answer).__name__} as answer to a Join", peer)
        except RemoteProtocolError as error:
            failures[address] = str(error)
    if mismatch is not None and not found:
        raise mismatch
    return found


def mismatch_error(ours: Terms, theirs: Terms, where: str) -> GenesisMismatchError:
    """Create the error for a swarm with the same name and other terms, at an address or a site."""
    other = "the peer there" if where.startswith("/") else where
    return GenesisMismatchError(
        f"The swarm {ours.name!r} at {where} has other terms: {explain_differences(ours, theirs)}. "
        f"{advise(ours, theirs, other)}",
        theirs,
        where,
    )


def read_welcome(answer: Welcome, peer: PeerId, terms: Terms) -> SwarmInfo:
    """Read the swarm that a peer described; RemoteProtocolError if its terms are incompatible."""
    genesis = decode_genesis(answer.genesis)
    if not terms.is_compatible(genesis.terms):
        raise RemoteProtocolError("answered with a swarm that has other terms", peer)
    member_table = MemberTable(genesis.swarm_id, verify)
    member_table.merge(answer.statements)
    return SwarmInfo.create(genesis, member_table, answer.statements, peer)


def _lowest_ranked(found: Sequence[SwarmInfo]) -> SwarmInfo:
    """Return the swarm with the lowest rank.

    Raises:
        JoinError: two of them have started.
    """
    # A node at which no member has registered yet gives the same swarm a higher rank.
    ranked = sorted(found, key=lambda swarm: swarm.rank)
    swarms = {swarm.genesis.swarm_id: swarm for swarm in reversed(ranked)}
    started = [swarm for swarm in swarms.values() if swarm.has_started]
    if len(started) > 1:
        named = " and ".join(
            f"{swarm.genesis.swarm_id.hex()[:8]} at {swarm.via}" for swarm in started
        )
        raise JoinError(
            f"Two swarms with the same terms are running, {named}, so this peer cannot know which "
            "one to join: keep only the addresses of one of them in network.bootstrap."
        )
    return min(swarms.values(), key=lambda swarm: swarm.rank)
