"""Opens what a peer needs before it can join a swarm: its key, state directory and host."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import DiskFullError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.overlay.addresses import with_peer_id
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, open_gossip
from p2pfl_torrent.overlay.reach.autonat import serve_autonat
from p2pfl_torrent.overlay.reach.lan_discovery import open_lan_discovery
from p2pfl_torrent.overlay.reach.nat_traversal import NatTraversal, open_nat_traversal
from p2pfl_torrent.peer.admission_controller import AdmissionController
from p2pfl_torrent.peer.event_feed import EventFeed
from p2pfl_torrent.peer.joining.lan_search import LanSearch
from p2pfl_torrent.peer.joining.swarm_discovery import parse_nodes
from p2pfl_torrent.peer.kept_ports import with_kept_ports
from p2pfl_torrent.peer.router_port import open_router_port
from p2pfl_torrent.peer.site_key import KEY_FILE, existing_key, warn_of_second_directory
from p2pfl_torrent.peer.site_secret import SwarmSecret, site_secret
from p2pfl_torrent.store import StoreError, check_format, locked
from p2pfl_torrent.store.previous_run import inherit_account
from p2pfl_torrent.store.stored_agreement import has_agreement
from p2pfl_torrent.store.stored_peer_id import bind_to_key
from p2pfl_torrent.store.temporary_state import temporary_state_dir
from p2pfl_torrent.system.files import make_private_directory
from p2pfl_torrent.system.processes import allow_open_files

ALL_INTERFACES = "/ip4/0.0.0.0/tcp/0"


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalPeer:
    """This peer on the network, apart from any swarm.

    Attributes:
        state_dir: the configured one, locked; or a temporary one.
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
    def printed_addrs(self) -> tuple[str, ...]:
        """The addresses that the user passes on. They may contain the secret, so never log them."""
        return self.addrs if self.secret is None else self.secret.added_to(self.addrs)


@asynccontextmanager
async def open_local_peer(
    config: PeerConfig, feed: EventFeed, *, directory: str = ""
) -> AsyncIterator[LocalPeer]:
    """Lock the state directory, load the key, and connect to the network while the block runs.

    Args:
        directory: is used in place of a temporary state directory.

    Raises:
        StoreError: the state directory cannot be used, or another peer uses it.
        CredentialError, ConfigError: this peer is not admitted to its closed swarm.
        HostError, IdentityError: it cannot listen, or its key cannot be used.
    """
    if (key := existing_key(config)) is None:
        warn_of_second_directory(config, feed.emit)
    folder = config.storage.state_dir or directory
    secret = site_secret(config, Path(folder) if folder else None)
    with _open_state_dir(folder) as state_dir, ExitStack() as resources:
        if config.storage.previous_dir:
            inherit_account(Path(config.storage.previous_dir), state_dir)
        identity = Identity.load_or_create(state_dir / KEY_FILE, key)
        bootstrap_nodes = parse_nodes(config.network.bootstrap)
        relays = parse_nodes(config.network.relay_nodes)
        local = PeerId(identity.peer_id)
        if config.storage.state_dir:
            bind_to_key(state_dir / KEY_FILE, local)
        admission = AdmissionController(config, local, bootstrap_nodes, state_dir, relays, secret)
        if secret is not None:
            with suppress(DiskFullError):  # which is reported when the peer stores its run
                secret.store(state_dir)
        admission.on_warning = partial(feed.emit, is_urgent=True)
        announced = with_peer_id(config.network.announce, local)
        rng = random.Random(f"{config.swarm.seed}/{os.urandom(8).hex()}")
        configured = [
            each for addrs in (*bootstrap_nodes.values(), *relays.values()) for each in addrs
        ]
        listen = await _with_agreed_ports(config, state_dir, feed)
        async with (
            open_host(identity, listen, access_policy=admission) as host,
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


async def _with_agreed_ports(config: PeerConfig, state_dir: Path, feed: EventFeed) -> list[str]:
    """Return the addresses to listen on. The one that ``agree`` prints also serves the run."""
    listen = _listen_addresses(config)
    if not (config.storage.agreement_dir or has_agreement(state_dir)):
        return listen

    def warn(message: str) -> None:
        feed.emit(WarningIssued("port", message))

    folder = Path(config.storage.agreement_dir or state_dir)
    return await with_kept_ports(listen, folder, warn, "network.listen")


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
def _open_state_dir(configured: str) -> Iterator[Path]:
    allow_open_files()
    if not configured:
        with temporary_state_dir() as temporary:
            yield temporary
        return
    state_dir = Path(configured)
    _make_directory(state_dir)
    with locked(state_dir):
        check_format(state_dir)
        yield state_dir


def _make_directory(state_dir: Path) -> None:
    try:
        make_private_directory(state_dir)  # it will hold the others' updates
    except OSError as error:
        reason = error.strerror or str(error)
        if isinstance(error, (FileExistsError, NotADirectoryError)):
            reason = "a file is in its way"
        raise StoreError(
            f"storage.state_dir: {state_dir} cannot be made ({reason}); name a directory that this "
            "user may write."
        ) from error
