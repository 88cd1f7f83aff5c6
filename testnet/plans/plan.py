"""The plan of a run: the device, address, link and limits of each peer on this machine.

A plan is plain data. It is written to the run directory before anything is created, and every
later command reads it from there.
"""

from dataclasses import dataclass
from typing import Literal

from testnet.sites import KINDS, Router

Shaping = Literal["netem", "queue", "rates", "simulated", "none"]
"""How links are shaped: ``netem`` (htb for rates, netem for delay and loss), ``queue`` (htb, and a
queue in user space for delay and loss), ``rates`` (htb alone), ``simulated``, or not at all."""

VIRTUAL = "virtual"
"""The back end whose links and time are simulated."""

Enforcement = Literal["mig", "mps", "cooperative", "none"]
"""What enforces a peer's share of a GPU. If "cooperative", only the peer itself does."""


@dataclass(frozen=True, slots=True)
class LinkShape:
    """The properties of a device's link to the network.

    Attributes:
        up, down: bit/s on the wire; None is unlimited.
        delay: seconds that a packet takes between the device and the network, each way.
        loss: share of packets lost there, each way, from 0 to 1.
    """

    up: float | None = None
    down: float | None = None
    delay: float = 0.0
    loss: float = 0.0


@dataclass(frozen=True, slots=True)
class Limits:
    """What a peer may use; None is unlimited.

    Attributes:
        cpus: cores; 0.1 is a tenth of one.
        memory: bytes.
        pids: processes and threads.
        disk: bytes of its state directory.
    """

    cpus: float | None = None
    memory: int | None = None
    pids: int | None = None
    disk: int | None = None


@dataclass(frozen=True, slots=True)
class GpuShare:
    """A part of one GPU.

    Attributes:
        device: the GPU's index or UUID, for CUDA_VISIBLE_DEVICES.
        thousandths: of the GPU; 1000 is all of it.
        memory_fraction: share of the GPU's memory that the peer's allocator may use.
        memory: the same in bytes; None if the GPU's memory is unknown.
    """

    device: str
    thousandths: int
    memory_fraction: float
    enforced: Enforcement
    memory: int | None = None


@dataclass(frozen=True, slots=True)
class PeerPlan:
    """One peer of the fleet.

    Attributes:
        number: from 1; also the number of its part of the data.
        name: ``peer-<number>``.
        device: name of its profile.
        address: IPv4 address at which it listens; behind a site, that of its router.
        port: TCP; 0 lets the system choose, for peers that share an address.
        site: a key of ``sites.KINDS``; "" if the peer is not behind a router.
        mounts: paths of this machine that its container sees, read-only and under the same names.
        threads: its share of the cores of its machine in a cluster; None without a cluster.
        step_time, round_time: as in ``Fleet``, for this device; None unless time is simulated.
    """

    number: int
    name: str
    device: str
    address: str
    port: int
    link: LinkShape
    limits: Limits
    gpu: GpuShare | None = None
    site: str = ""
    mounts: tuple[str, ...] = ()
    threads: int | None = None
    step_time: float | None = None
    round_time: float | None = None

    @property
    def router(self) -> Router | None:
        """Return the site whose only host is this peer; None if it has none."""
        return Router(KINDS[self.site], self.number, self.address, self.port) if self.site else None


@dataclass(frozen=True, slots=True)
class Plan:
    """A fleet as it will run on this machine.

    Attributes:
        run: name of the run, unique in the directory of runs.
        fleet: the name in the fleet's file.
        backend: ``process``, ``netns``, ``docker``, ``ray`` or ``virtual``.
        bootstrap: address of the bootstrap node, whose link is not limited.
        bootstrap_port: TCP; 0 lets the system choose.
        shaping: how links are shaped.
        congestion: TCP congestion control of every node, "" for the system's default.
        limited: whether limits of cores and memory are enforced.
        home: identifies the directory of runs, since another one may have a run of the same name;
            "" for a plan without a run.
        not_enforced: sentences on what the fleet asks for and this machine cannot provide.
        packages: what the peers need besides this package, as arguments for pip.
        real_clock: as in ``Fleet``; empty unless time is simulated.
        has_virtual_keys: as in ``Fleet``.
    """

    run: str
    fleet: str
    backend: str
    seed: int
    peers: tuple[PeerPlan, ...]
    bootstrap: str
    bootstrap_port: int
    shaping: Shaping
    congestion: str
    limited: bool = True
    home: str = ""
    not_enforced: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    real_clock: tuple[str, ...] = ()
    has_virtual_keys: bool = False

    @property
    def key(self) -> str:
        """Return the name that tags the run's processes, control groups and containers."""
        return key(self.run, self.home)

    @property
    def has_ipv6(self) -> bool:
        """Return whether a site has IPv6. The bootstrap node then has it too."""
        has_sites = any(KINDS[peer.site].ipv6 for peer in self.peers if peer.site)
        return has_sites and not self.is_virtual

    @property
    def is_virtual(self) -> bool:
        """Return whether links and time are simulated."""
        return self.backend == VIRTUAL

    def peer(self, name: str) -> PeerPlan:
        """Return the peer with this name; KeyError if there is none."""
        for peer in self.peers:
            if peer.name == name:
                return peer
        raise KeyError(name)


def key(run: str, home: str) -> str:
    """Return a name that is unique among the runs of all directories."""
    return f"{run}-{home}" if home else run
