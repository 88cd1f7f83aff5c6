"""Opens what a peer needs before it can join a swarm: its key, state directory and host."""

import os
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import DiskFullError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.overlay.addresses import with_peer_id
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, open_gossip
from p2pfl_torrent.overlay.reach.autonat import serve_autonat
from p2pfl_torrent.overlay.reach.lan_discovery import open_lan_discovery
from p2pfl_torrent.overlay.reach.nat_traversal import NatTraversal, open_nat_traversal
from p2pfl_torrent.overlay.reach.relay_server import (
    MayConnect,
    RelayLimits,
    RelayServer,
    serve_relay,
)
from p2pfl_torrent.peer.node.admission_controller import AdmissionController
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.experiments import NO_SERIES, Series
from p2pfl_torrent.peer.node.lan_search import LanSearch
from p2pfl_torrent.peer.node.ports import open_host_with_kept_ports, open_router_port
from p2pfl_torrent.peer.node.site_key import KEY_FILE, existing_key, warn_of_second_directory
from p2pfl_torrent.peer.node.site_secret import SwarmSecret, site_secret
from p2pfl_torrent.peer.node.swarm_discovery import parse_nodes
from p2pfl_torrent.store import StoreError, check_format, locked
from p2pfl_torrent.store.identity_files import bind_to_key
from p2pfl_torrent.store.previous_run import inherit_account
from p2pfl_torrent.store.temporary_state import make_lasting
from p2pfl_torrent.system.files import make_private_directory
from p2pfl_torrent.system.processes import allow_open_files

ALL_INTERFACES = "/ip4/0.0.0.0/tcp/0"


@dataclass(frozen=True, slots=True)
class AddressPrinter:
    """An ``on_address`` of this package. It gets the secret only if the user must pass that on."""

    show: Callable[[str], object]

    def __call__(self, address: str) -> None:
        self.show(address)


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalPeer:
    """This peer on the network, apart from any swarm.

    Attributes:
        state_dir: the configured one or a temporary one, locked.
        has_temporary_key: whether its key is new and in a temporary directory, so that the site may
            have been a member with another key.
        series: what the site's earlier experiments in this process have left.
        addrs: the multiaddrs at which others can reach this peer.
        secret: that of its swarm; None with another kind of admission.
        traversal: keeps it reachable behind NAT, and has the addresses for its record.
        lan: finds peers on the local network; None without ``network.lan``.
        resources: closed after the host, and before the state directory is unlocked.
    """

    config: PeerConfig
    feed: EventFeed
    rng: random.Random
    identity: Identity
    state_dir: Path
    has_temporary_key: bool
    series: Series
    admission: AdmissionController
    host: Host
    gossip: Gossip
    addrs: tuple[str, ...]
    secret: SwarmSecret | None
    traversal: NatTraversal
    lan: LanSearch | None
    resources: ExitStack

    @property
    def id(self) -> PeerId:
        """This peer's id."""
        return PeerId(self.identity.peer_id)

    @property
    def whole_addrs(self) -> tuple[str, ...]:
        """The addresses that a program passes on. They may contain the secret: never log them."""
        return self.addrs if self.secret is None else self.secret.added_to(self.addrs)

    def relay_for(self, are_members: MayConnect) -> RelayServer | None:
        """Relay between members from now on; None if ``network.relay`` does not allow that.

        Only admitted peers are offered the protocol, so strangers get no reservation either.
        """
        network = self.config.network
        is_automatic = network.relay == "auto" and not self.admission.machine.is_open
        if not (network.relay == "on" or is_automatic):
            return None
        limits = RelayLimits.for_swarm(self.config.federate.client_num)
        return serve_relay(self.host, are_members, limits, self.addrs if network.announce else ())

    def pass_addresses(self, on_address: Callable[[str], object] | None) -> None:
        """Call a function with each address. It gets the whole address, unless it is a printer."""
        if on_address is None:
            return
        addrs = self.whole_addrs
        if isinstance(on_address, AddressPrinter) and self.secret is not None:
            addrs = self.secret.printed_with(self.addrs)
        for address in addrs:
            on_address(address)


@asynccontextmanager
async def open_local_peer(
    config: PeerConfig,
    feed: EventFeed,
    state_dir: Path,
    *,
    has_temporary_key: bool = False,
    series: Series = NO_SERIES,
) -> AsyncIterator[LocalPeer]:
    """Lock the state directory, load the key, and connect to the network while the block runs.

    Args:
        state_dir: the configured one, or a temporary one.
        has_temporary_key, series: as in ``LocalPeer``.

    Raises:
        StoreError: the state directory cannot be used, or another peer uses it.
        CredentialError, ConfigError: this peer is not admitted to its closed swarm.
        HostError, IdentityError: it cannot listen, or its key cannot be used.
    """
    if (key := existing_key(config)) is None:
        warn_of_second_directory(config, feed.emit)
    secret = site_secret(config, state_dir)
    with (
        _open_state_dir(state_dir, is_temporary=not config.storage.state_dir),
        ExitStack() as resources,
    ):
        if config.storage.previous_dir:
            inherit_account(Path(config.storage.previous_dir), state_dir)
        identity = Identity.load_or_create(state_dir / KEY_FILE, key)
        bootstrap_nodes = parse_nodes(config.network.bootstrap)
        relays = parse_nodes(config.network.relay_nodes)
        local = PeerId(identity.peer_id)
        if config.storage.state_dir:
            make_lasting(state_dir)
            bind_to_key(state_dir / KEY_FILE, local)
        admission = AdmissionController(config, local, bootstrap_nodes, state_dir, relays, secret)
        if secret is not None:
            with suppress(DiskFullError):  # which is reported when the peer stores its run
                secret.store(state_dir)
                secret.offer_locally(local, state_dir)
        admission.on_warning = partial(feed.emit, is_urgent=True)
        announced = with_peer_id(config.network.announce, local)
        rng = random.Random(f"{config.swarm.seed}/{os.urandom(8).hex()}")
        configured = [
            each for addrs in (*bootstrap_nodes.values(), *relays.values()) for each in addrs
        ]
        async with (
            _open_host(config, identity, state_dir, feed, admission) as host,
            open_gossip(host) as gossip,
            open_nat_traversal(host, bootstrap_nodes, relays, announced) as traversal,
            _open_lan(config, secret, host, feed, rng) as lan,
            _open_router_port(config, host, traversal) as mapped,
        ):
            host.connector.websockets.limit_to_configured(configured)
            host.network.packet_sizes.on_finding = partial(_warn_of_packet_size, feed)
            admission.attach(host, gossip)
            serve_autonat(host)
            yield LocalPeer(
                config=config,
                feed=feed,
                rng=rng,
                identity=identity,
                state_dir=state_dir,
                has_temporary_key=has_temporary_key,
                series=series,
                admission=admission,
                host=host,
                gossip=gossip,
                addrs=announced or (*mapped, *host.addrs()),
                secret=secret,
                traversal=traversal,
                lan=lan,
                resources=resources,
            )


def _warn_of_packet_size(feed: EventFeed, peer: str, message: str) -> None:
    feed.emit(WarningIssued(f"packet size to {peer}", message), is_urgent=True)


def _open_host(
    config: PeerConfig,
    identity: Identity,
    state_dir: Path,
    feed: EventFeed,
    admission: AdmissionController,
) -> AbstractAsyncContextManager[Host]:
    """Listen on the ports of the last start. The address that ``agree`` prints serves the run."""

    def warn(message: str) -> None:
        feed.emit(WarningIssued("port", message))

    folder = Path(config.storage.agreement_dir or state_dir)
    listen = _listen_addresses(config)
    return open_host_with_kept_ports(identity, listen, folder, warn, "network.listen", admission)


def _listen_addresses(config: PeerConfig) -> list[str]:
    """Return ``network.listen``. Its default is of no use to a peer that asks to be found."""
    network = config.network
    if (network.lan or network.upnp) and network.listen == type(network)().listen:
        return [ALL_INTERFACES]
    return network.listen


@asynccontextmanager
async def _open_lan(
    config: PeerConfig, secret: SwarmSecret | None, host: Host, feed: EventFeed, rng: random.Random
) -> AsyncIterator[LanSearch | None]:
    if not (config.network.lan and config.bittorrent.enable):
        yield None
        return
    # Everybody on the network sees a hash of this text, which must not give the name away.
    subject = config.swarm.name + ("" if secret is None else secret.authority.peer_id)
    async with open_lan_discovery(subject, host.peer_id, host.addrs) as discovery:
        yield LanSearch(host, discovery.peers, feed.emit, rng)


@asynccontextmanager
async def _open_router_port(
    config: PeerConfig, host: Host, traversal: NatTraversal
) -> AsyncIterator[tuple[str, ...]]:
    """Yield the address that the router forwards to this peer, if there is one."""
    if not (config.network.upnp and config.bittorrent.enable):
        yield ()
        return
    async with open_router_port(host.addrs(), traversal.set_forwarded_address) as address:
        yield tuple(with_peer_id([address] if address else [], host.peer_id))


@contextmanager
def _open_state_dir(state_dir: Path, *, is_temporary: bool) -> Iterator[None]:
    allow_open_files()
    _make_directory(state_dir)
    with ExitStack() as stack:
        with suppress(StoreError) if is_temporary else nullcontext():  # it works without locks
            stack.enter_context(locked(state_dir))
        check_format(state_dir)
        yield


def _make_directory(state_dir: Path) -> None:
    try:
        make_private_directory(state_dir)  # it will hold the others' updates
    except OSError as error:
        reason = error.strerror or str(error)
        if isinstance(error, (FileExistsError, NotADirectoryError)):
            reason = "a file is in its way"
        raise StoreError(
            f"state_dir: {state_dir} cannot be made ({reason}); name a directory that this "
            "user may write."
        ) from error
