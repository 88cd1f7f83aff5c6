"""Connects to peers that have several addresses, some of which may not work."""

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import trio
from libp2p.exceptions import BaseLibp2pError
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.peers import CIRCUIT
from p2pfl_torrent.overlay.connection.negotiation import NEGOTIATION_ERRORS

CONNECTION_ATTEMPT_DELAY = 0.25
"""Seconds before the next address is tried while earlier attempts are still running (the connection
attempt delay of RFC 8305, which recommends 0.25). When an attempt fails, the next one starts at
once."""

FALLBACK_DELAY = 1.0
"""Seconds before a peer is dialled through a relay while its direct addresses, or another relay, do
not answer."""

FALLBACK_RETRY = 2.0
"""Seconds before a relay that has failed is asked again, while other attempts still hang. The peer
may have returned to its relay, and an attempt at a firewall hangs until the dial is given up."""

MAX_ADDRESSES = 16
"""Addresses tried for one peer. Other peers supply them, so their number must be limited."""

MAX_DIALS = 64
"""Peers dialled at a time, including those whose callers no longer wait."""

MAX_DIALS_PER_PEER = 4
"""Dials that are waited for, to different addresses of one peer. It may announce ever new ones."""

DIAL_TIMEOUT = 30.0
"""Seconds until a dial is given up. Long, because on an overloaded machine giving up early makes
things worse: both sides lose the work they have done, the next dial starts from the beginning, and
in the end none succeeds."""

_HOST_PROTOCOLS = ("ip4", "ip6", "dns", "dns4", "dns6")
_TRANSPORT = re.compile(r"tcp(/(ws|wss|tls/ws|tls/sni/ws)(/http-path)?)?")
_WITHOUT_PORT = re.compile(r"/[^/]+/[^/]+(?=/(ws|wss|tls)(/|$))")

Attempt = Callable[[str], Awaitable[None]]


class DialError(P2PFLError):
    """A peer could not be reached.

    The text lists the addresses that were tried, and what went wrong.
    """


@dataclass(slots=True, eq=False)
class _Dial:
    """A dial to one peer, at some of its addresses.

    Attributes:
        done: set when the dial has ended, or the peer is connected in another way.
    """

    addresses: frozenset[str]
    started_at: float
    done: trio.Event = field(default_factory=trio.Event)
    failure: str | None = None


class Dialer:
    """Dials peers.

    Callers that want the same peer share one dial, which goes on if they stop waiting. A caller
    with other addresses gets a dial of its own, since the first may hang until it times out.

    Args:
        dial: called with a peer and its addresses. Connects to it at one of them, or raises
            :class:`DialError`.
    """

    def __init__(self, dial: Callable[[str, Sequence[str]], Awaitable[None]]) -> None:
        self._dial = dial
        self._running: dict[str, list[_Dial]] = {}

    async def connect(
        self, nursery: trio.Nursery, peer: str, addresses: Sequence[str], timeout: float
    ) -> None:
        """Connect to a peer by a new dial, or wait for one that is running.

        Args:
            nursery: runs the dial, which goes on if this call is cancelled or times out.

        Raises:
            DialError: the dial failed, or took longer than ``timeout`` seconds.
        """
        with trio.move_on_after(timeout):
            while (dial := self._choose_dial(nursery, peer, addresses)) is None:
                previous = self._running[peer][-1]
                with trio.move_on_at(previous.started_at + CONNECTION_ATTEMPT_DELAY):
                    await previous.done.wait()
                    if previous.failure is None:
                        return
            await dial.done.wait()
            if dial.failure is not None:
                raise DialError(dial.failure)
            return
        raise DialError(f"{peer} did not answer within {timeout:g} s")

    def peer_connected(self, peer: str) -> None:
        """Stop waiting for the dials to a peer, because it is connected.

        The dials go on: if both sides cancelled theirs, each could end the other's connection.
        """
        for dial in self._running.get(peer, ()):
            dial.done.set()

    def _choose_dial(
        self, nursery: trio.Nursery, peer: str, addresses: Sequence[str]
    ) -> _Dial | None:
        """Return a running or new dial to these addresses; None if another has only just begun."""
        now = trio.current_time()
        running = self._running.get(peer, [])
        pending = [dial for dial in running if not dial.done.is_set()]
        for dial in pending:
            if dial.addresses >= set(addresses):
                return dial
        if running and running[-1] in pending:
            if now < running[-1].started_at + CONNECTION_ATTEMPT_DELAY:
                return None
        if len(pending) >= MAX_DIALS_PER_PEER:
            return pending[-1]
        if sum(map(len, self._running.values())) >= MAX_DIALS:
            raise DialError(f"{MAX_DIALS} peers are being dialled already")
        dial = _Dial(frozenset(addresses), now)
        self._running[peer] = [*running, dial]
        nursery.start_soon(self._run, peer, addresses, dial)
        return dial

    async def _run(self, peer: str, addresses: Sequence[str], dial: _Dial) -> None:
        failure: str | None = f"{peer} did not answer within {DIAL_TIMEOUT:g} s"
        try:
            with trio.move_on_after(DIAL_TIMEOUT):
                await self._dial(peer, addresses)
                failure = None
        except DialError as error:
            failure = str(error)
        finally:
            self._running[peer].remove(dial)
            if not self._running[peer]:
                del self._running[peer]
            if not dial.done.is_set():
                dial.failure = failure
                dial.done.set()


async def happy_eyeballs(
    addresses: Sequence[str], attempt: Attempt, fallbacks: Sequence[str] = ()
) -> list[str] | None:
    """Try the addresses one after the other, overlapping, until an attempt succeeds.

    The other attempts are then cancelled. ``attempt`` raises :class:`DialError` if it fails.
    Returns None after a success, or else the messages of all failures.

    Args:
        fallbacks: tried in turn when all addresses have failed, or after FALLBACK_DELAY. Each is
            repeated until all addresses and fallbacks have failed once.
    """
    failures: list[str] = []
    succeeded = False

    async def try_one(address: str, failed: trio.Event) -> None:
        nonlocal succeeded
        try:
            await attempt(address)
        except DialError as error:
            if not failed.is_set():
                failures.append(str(error))
            failed.set()
            if address in fallbacks:
                race.start_soon(try_again, address, failed)
        else:
            succeeded = True
            race.cancel_scope.cancel()

    async def try_again(address: str, failed: trio.Event) -> None:
        await trio.sleep(FALLBACK_RETRY)
        await try_one(address, failed)

    async def try_all(addresses: Sequence[str], delay: float, all_failed: trio.Event) -> None:
        async with trio.open_nursery() as nursery:
            for address in addresses[:MAX_ADDRESSES]:
                failed = trio.Event()
                nursery.start_soon(try_one, address, failed)
                with trio.move_on_after(delay):
                    await failed.wait()
        all_failed.set()

    async with trio.open_nursery() as race:
        all_failed = trio.Event()
        race.start_soon(try_all, addresses, CONNECTION_ATTEMPT_DELAY, all_failed)
        if fallbacks:
            with trio.move_on_after(FALLBACK_DELAY):
                await all_failed.wait()
            await try_all(fallbacks, FALLBACK_DELAY, trio.Event())
            await all_failed.wait()
            race.cancel_scope.cancel()
    return None if succeeded else failures


def parse_peer_address(peer_id: str, address: str) -> Multiaddr:
    """Parse an address at which a peer can be dialled.

    Raises:
        DialError: the address is malformed, names another peer, or does not use TCP.
    """
    try:
        maddr = Multiaddr(with_port(address))
        named_peer = maddr.get_peer_id()
        names = [protocol.name for protocol in maddr.protocols()]
    except (MultiaddrError, ValueError) as error:
        raise DialError(f"{address[:80]!r} is not a multiaddress") from error
    if named_peer not in (None, peer_id):
        raise DialError(f"{address} is another peer's address")
    transport = "/".join(names[1:]).removesuffix("/p2p")
    if not _TRANSPORT.fullmatch(transport) or names[0] not in _HOST_PROTOCOLS:
        raise DialError(f"{address}: only TCP and WebSocket addresses can be reached")
    return maddr


def with_port(address: str) -> str:
    """Insert the usual port into a WebSocket's address that has none, as ``/dns/NAME/wss``."""
    if (host := _WITHOUT_PORT.match(address)) is None:
        return address
    return f"{host[0]}/tcp/{80 if host[1] == 'ws' else 443}{address[host.end() :]}"


def is_dialable(peer_id: str, address: str) -> bool:
    """Whether this is a well-formed direct address of a peer, of a kind that can be dialled."""
    try:
        parse_peer_address(peer_id, address)
    except DialError:
        return False
    return True


def parse_circuit_address(peer_id: str, address: str) -> tuple[str, str]:
    """Return the relay in an address of a peer that leads through one, and the relay's address.

    Raises:
        DialError: the address is malformed, names another peer, or names no relay.
    """
    relay_address, _, rest = address.partition(CIRCUIT)
    if rest not in ("", f"/p2p/{peer_id}"):
        raise DialError(f"{address[:200]!r} is not a circuit to this peer")
    if not relay_address:
        raise DialError("it accepts no connections, and has no relay")
    try:
        relay = Multiaddr(relay_address).get_peer_id()
    except (MultiaddrError, ValueError) as error:
        raise DialError(f"{address[:80]!r} is not a multiaddress") from error
    if relay is None or relay == peer_id:
        raise DialError(f"{address} names no relay")
    return str(relay), relay_address


OTHER_KEY = "the peer that answers there is"


def failure_reason(error: BaseException) -> str:
    """Describe briefly why a dial failed, by the first cause in py-libp2p's chain of errors."""
    while isinstance(error.__cause__, BaseLibp2pError) and str(error.__cause__):
        error = error.__cause__
    text = str(error) or type(error).__name__
    if isinstance(error, PeerIDMismatchesPubkey):
        return f"{OTHER_KEY} {text.rpartition('=')[2]}"
    if isinstance(error, NEGOTIATION_ERRORS):
        if text.startswith("the stream"):  # it ended or broke
            return (
                "what answers there closes the connection: it is no libp2p peer, or accepts no "
                "more connections"
            )
        return f"what answers there is no libp2p peer ({text})"
    return text.partition(" for /")[0]  # the caller's message names the address already
