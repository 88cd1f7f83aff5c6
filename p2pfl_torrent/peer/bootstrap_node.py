"""A bootstrap node that is a member of no swarm: it helps peers to find and reach each other."""

import logging
import re
import signal
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import trio

from p2pfl_torrent.core.errors import P2PFLError, RemoteProtocolError, quoted
from p2pfl_torrent.core.membership.admission import (
    EMPTY_REVOCATIONS_DIGEST,
    NO_REVOCATIONS,
    Admission,
    ShareRevocations,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.addresses import is_loopback, with_peer_id
from p2pfl_torrent.overlay.connection.dialing import is_dialable
from p2pfl_torrent.overlay.connection.websocket_transport import with_tls
from p2pfl_torrent.overlay.host import Host, HostError, open_host
from p2pfl_torrent.overlay.identity import Identity, refuse_virtual_keys, verify
from p2pfl_torrent.overlay.parallel.parallel_connections import ParallelConnections
from p2pfl_torrent.overlay.reach.autonat import serve_autonat
from p2pfl_torrent.overlay.reach.relay_server import RelayLimits, serve_relay
from p2pfl_torrent.overlay.swarm_registry import SwarmRegistry
from p2pfl_torrent.peer.node.admission_controller import (
    admission_handler,
    exchange_revocations,
    send_admission_request,
)
from p2pfl_torrent.peer.node.ports import open_host_with_kept_ports
from p2pfl_torrent.peer.node.site_secret import node_secret
from p2pfl_torrent.peer.node.swarm_discovery import members_handler
from p2pfl_torrent.protocols.admission_protocol import PROTOCOL_ID as ADMISSION
from p2pfl_torrent.protocols.admission_protocol import (
    AdmissionRequest,
    AdmissionResponse,
    Admitted,
    NotAdmitted,
    Present,
    Revoked,
)
from p2pfl_torrent.protocols.member_protocol import PROTOCOL_ID as MEMBERS

log = logging.getLogger(__name__)

UNKNOWN_SWARM = "This bootstrap peer does not know that swarm."

OnReady = Callable[[tuple[str, ...]], None]


async def serve_bootstrap(
    listen: Sequence[str],
    state_dir: Path | None,
    on_ready: OnReady,
    announce: Sequence[str] = (),
    relay_rate: float = RelayLimits.rate,
    warn: Callable[[str], None] = log.warning,
) -> None:
    """Run a bootstrap node until cancelled.

    Args:
        state_dir: keeps the node's key, ports and secret, and so its address; None for new ones.
        on_ready: called with the addresses to give to peers.
        announce: those addresses, if they are not the ones on which it listens.
        relay_rate: bytes per second that it relays for members; 0 for none.
        warn: called with the reason if the node cannot keep its address, or refuses a version.

    Raises:
        HostError: an address cannot be listened on or announced.
        IdentityError: the key cannot be read or created.
        ConfigError: it is a key of virtual fleets, or the secret in the environment is too short.
    """
    identity = (
        Identity.ephemeral()
        if state_dir is None
        else Identity.load_or_create(state_dir / "identity.key")
    )
    refuse_virtual_keys([identity.peer_id], state_dir)
    secret = node_secret(state_dir)
    announced = with_peer_id(announce, identity.peer_id)
    for given, address in zip(announce, announced, strict=True):
        if not is_dialable(identity.peer_id, address):
            raise HostError(
                f"--announce: {quoted(given)} is not an address of this node: write it like "
                "/dns4/meet.example.org/tcp/443."
            )
    async with (
        open_host(identity, listen)
        if state_dir is None
        else open_host_with_kept_ports(identity, listen, state_dir, warn, "--listen")
    ) as host:
        registry = SwarmRegistry(verify, trio.current_time)
        async with trio.open_nursery() as nursery:
            admission = BootstrapAdmission(registry, host, nursery, warn)
            host.set_handler(MEMBERS, members_handler(host, registry.answer))
            host.set_handler(ADMISSION, admission_handler(host, admission))
            serve_autonat(host)
            if relay_rate:
                limits = RelayLimits(rate=relay_rate)
                relay = serve_relay(host, registry.are_in_one_swarm, limits, announced)
                host.set_members(relay.has_circuit)
                # Until its first circuit, the node need not offer this protocol to anybody.
                parallel = ParallelConnections(host)
                host.on_circuit = lambda conn: parallel.start()
            on_ready(secret.added_to(announced or host.addrs()))
            await trio.sleep_forever()


def tls_addresses(addrs: Sequence[str]) -> list[str]:
    """Return the addresses at which other machines reach a node by a WebSocket in TLS."""
    plain = [one for one in addrs if re.search(r"/tcp/\d+/p2p/", one) and not is_loopback(one)]
    return [with_tls(address) for address in plain]


class BootstrapAdmission:
    """Answers admission requests: checks credentials, and passes revocations on to members."""

    def __init__(
        self,
        registry: SwarmRegistry,
        host: Host,
        nursery: trio.Nursery,
        warn: Callable[[str], None],
    ) -> None:
        self.local = PeerId(host.peer_id)
        self._warn = warn
        self._has_warned = False
        self._registry = registry
        self._host = host
        self._nursery = nursery

    def is_allowed(self, peer: str) -> bool:
        """Whether a peer may send long messages. Every peer may, as in the members protocol."""
        return True

    def report_refusal(self, peer: PeerId, reason: str) -> None:
        """Report only the first refusal, so that strangers cannot fill the node's output."""
        if not self._has_warned:
            self._has_warned = True
            self._warn(reason)

    def answer(self, request: AdmissionRequest, peer: PeerId) -> AdmissionResponse:
        """Answer a request. A stranger learns nothing about a swarm's revocations."""
        own = self._registry.admissions_of(request.swarm, peer)
        if isinstance(request, Present):
            self._registry.store_credential(peer, request.credential, request.authority)
            has_own = own and not request.authority
            return Admitted(b"", own[0].digest() if has_own else EMPTY_REVOCATIONS_DIGEST)
        answer: AdmissionResponse = NotAdmitted(UNKNOWN_SWARM, b"")
        # An authority that revokes is no member, so each swarm of that name checks the signatures.
        for admission in self._registry.admissions_of(request.swarm):
            try:
                missing = exchange_revocations(admission, request, peer)
            except RemoteProtocolError:
                if own == [admission]:
                    raise
                continue
            if admission in own:
                answer = missing
            elif isinstance(answer, NotAdmitted):
                answer = Revoked(request.swarm, NO_REVOCATIONS)
            self._share_revocations(admission, peer)
        return answer

    def _share_revocations(self, admission: Admission, sender: PeerId) -> None:
        for effect in admission.take_effects():
            if isinstance(effect, ShareRevocations):
                revocation = Revoked(admission.swarm, effect.revocations)
                for other in map(PeerId, self._host.connected_peers() - {sender}):
                    if admission in self._registry.admissions_of(admission.swarm, other):
                        self._nursery.start_soon(self._send, other, revocation)

    async def _send(self, peer: PeerId, revocation: Revoked) -> None:
        try:
            await send_admission_request(self._host, peer, revocation)
        except EdgeClosedError, RemoteProtocolError:
            pass  # disconnected, or not in that swarm; members pass the revocation on as well


def run_bootstrap(
    listen: Sequence[str],
    state_dir: Path | None,
    on_ready: OnReady,
    announce: Sequence[str] = (),
    relay_rate: float = RelayLimits.rate,
    warn: Callable[[str], None] = log.warning,
) -> None:
    """Blocking form of ``serve_bootstrap``.

    Raises:
        KeyboardInterrupt: after SIGINT or SIGTERM, when everything is closed.
        HostError, IdentityError: as ``serve_bootstrap``.
    """
    interrupted = trio.run(
        _until_interrupted,
        partial(serve_bootstrap, listen, state_dir, on_ready, announce, relay_rate, warn),
    )
    if interrupted:
        raise KeyboardInterrupt


async def _until_interrupted(serve: Callable[[], Awaitable[None]]) -> bool:
    """Serve until SIGINT or SIGTERM; return whether one came.

    By default, trio raises KeyboardInterrupt in whichever task is running. That may be a task of a
    library, which might wrap the exception or handle it as a connection error.
    """
    if threading.current_thread() is not threading.main_thread():
        await serve()  # only the main thread can handle signals
        return False
    failure: BaseException | None = None
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:

            async def serving() -> None:
                nonlocal failure
                try:
                    await serve()
                except P2PFLError as error:  # raised again below, not in an ExceptionGroup
                    failure = error
                    nursery.cancel_scope.cancel()

            nursery.start_soon(serving)
            async for _ in signals:
                nursery.cancel_scope.cancel()
                return True
    if failure is not None:
        raise failure
    return False
