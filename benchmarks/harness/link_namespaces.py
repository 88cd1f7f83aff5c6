"""Network namespaces with shaped links, for the benchmark ``links``.

    with shaped_namespaces([LinkRates(up=5e6, down=20e6), LinkRates()]) as namespaces:
        subprocess.run([*namespaces[0].enter_command, "ip", "address"])

They are those of a fleet that has no peers, see ``NetnsBackend``. Everything is removed at the end;
what a killed process leaves is removed by the next call.
"""

import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from testnet.backends.netns import DEVICE, NetnsBackend
from testnet.machine import inspect_machine
from testnet.network.command import batch
from testnet.plans import run_addresses
from testnet.plans.plan import Limits, PeerPlan, Plan, Shaping
from testnet.plans.plan import LinkShape as LinkRates
from testnet.processes import process_tags
from testnet.testnet_errors import TestnetError as NetworkError

__all__ = [
    "DEVICE",
    "LinkRates",
    "NetworkError",
    "NetworkNamespace",
    "link_bytes",
    "shaped_namespaces",
]

PREFIX = "links-"  # runs are links-<pid>-<start of that process>
CONGESTION = "reno"
"""TCP's congestion control, which every kernel lets a namespace choose. It matters here: bbr sends
at most twice what fits into the shortest round trip, which is almost nothing without added delay.
Its throughput collapses when acknowledgements wait in a queue."""

PACKETS = "gso_max_segs 1"
"""Sends packets one by one, as on a real link. Else the kernel passes on 64 KB under one header,
and a link carries 4 % more of one fast stream than of many slow ones."""


@dataclass(frozen=True, slots=True)
class NetworkNamespace:
    """A network namespace with a link.

    Attributes:
        address: IPv4 address, reachable from all others.
        enter_command: words that run a command in this namespace when put before it.
    """

    name: str
    address: str
    link: LinkRates
    enter_command: tuple[str, ...] = ()


def link_bytes(pid: int) -> tuple[int, int]:
    """Return the bytes that the link of a process's namespace has carried so far, up and down.

    Raises:
        NetworkError: the process is in no such namespace, or has ended.
    """
    try:
        table = Path(f"/proc/{pid}/net/dev").read_text()
    except OSError:
        table = ""
    for line in table.splitlines():
        device, _, counters = line.partition(":")
        if device.strip() == DEVICE:
            numbers = counters.split()
            return int(numbers[8]), int(numbers[0])
    raise NetworkError(f"process {pid} has ended, or is in no namespace with a link")


@contextmanager
def shaped_namespaces(
    wanted: Sequence[LinkRates], congestion: str = CONGESTION
) -> Iterator[list[NetworkNamespace]]:
    """Create a namespace for each link. After the block, they and all processes in them are gone.

    Args:
        congestion: TCP's congestion control in them.

    Raises:
        NetworkError: this user may not create namespaces, or tools are missing.
    """
    # A namespace can have only some controls as its default, but any for a route.
    is_allowed = congestion == CONGESTION or congestion in inspect_machine().congestion
    where = run_addresses.subnet_addresses(run_addresses.BLOCK, len(wanted))
    peers = [
        PeerPlan(number, f"peer-{number}", "link", address, 0, link, Limits())
        for number, (address, link) in enumerate(zip(where.peers, wanted, strict=True), 1)
    ]
    plan = Plan(
        run=process_run_name(PREFIX, os.getpid()), fleet="links", backend="netns", seed=0,
        peers=tuple(peers), bootstrap=where.bootstrap, bootstrap_port=0, shaping=_shaping(wanted),
        congestion=congestion if is_allowed else CONGESTION,
    )  # fmt: skip
    with tempfile.TemporaryDirectory(prefix="p2pfl-links-") as directory:
        backend = NetnsBackend(plan, Path(directory))
        backend.check()
        remove_stale()
        try:
            backend.build()
            cables = {peer.name: backend.veth_pair(peer.name) for peer in peers}
            for cable in cables.values():
                batch("ip", cable.enter_node, [f"link set {cable.device} {PACKETS}"])
                batch("ip", cable.enter_switch, [f"link set {cable.switch_device} {PACKETS}"])
                if not is_allowed:
                    routes = (
                        f"route add {to} dev {DEVICE} congctl {congestion}" for to in where.peers
                    )
                    batch("ip", cable.enter_node, list(routes))
            yield [
                NetworkNamespace(peer.name, peer.address, peer.link, cables[peer.name].enter_node)
                for peer in peers
            ]
        finally:
            backend.remove()


def _shaping(links: Sequence[LinkRates]) -> Shaping:
    if not any(link.delay for link in links):
        return "rates"
    machine = inspect_machine()
    if not machine.netem and not machine.queue:
        raise NetworkError(
            "Delays need a kernel with netem, or NFQUEUE and iptables: install these."
        )
    return "netem" if machine.netem else "queue"


def remove_stale(prefix: str = PREFIX) -> None:
    """Remove the namespaces of processes that have ended."""
    for run in process_tags.runs():
        named = re.fullmatch(rf"({prefix}(\d+)-\d+)(-\d+)?", run)
        if named and named[1] != process_run_name(prefix, int(named[2])):
            process_tags.kill_processes(run)


def process_run_name(prefix: str, pid: int) -> str:
    """Return the name of a process's run, with the time when it started, since ids are reused."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return ""
    return f"{prefix}{pid}-{stat.rpartition(')')[2].split()[process_tags.STARTED]}"
