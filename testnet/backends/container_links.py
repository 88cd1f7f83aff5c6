"""Shapes the links of containers.

The engine creates a new network interface whenever a container starts, and the shape is lost. So
each node's link is also stored in a file, next to the node's start script.
"""

import fcntl
import os
import re
import shutil
import socket
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import prepared
from testnet.backends import BOOTSTRAP, PROBE
from testnet.backends import containers as made
from testnet.backends.container_queue import ContainerQueue
from testnet.network import partitions, veth
from testnet.network.command import batch, run_command
from testnet.plans.plan import LinkShape, Plan
from testnet.testnet_errors import BackendError, Unavailable

DEVICE = "eth0"
REQUEST_SUFFIX = ".link.json"
LOCK = "links.lock"
TOOLS = ("nsenter", "ip", "tc", "iptables")


def ingress_devices(run: str) -> list[str]:
    """Return a run's ifb devices on this machine. They outlive its containers."""
    return [name for _, name in socket.if_nameindex() if name.startswith(made.ingress_prefix(run))]


@dataclass(frozen=True, slots=True)
class LinkRequest:
    """The wanted link of a node.

    Attributes:
        cut: nodes with which it cannot communicate.
    """

    link: LinkShape
    cut: tuple[str, ...] = ()


class ContainerLinks:
    """The links of a run's containers.

    Args:
        directory: for the files with the wanted links.
        first: returns the id of a node's first process (0 if it is not running) and of its
            container.
    """

    def __init__(
        self, plan: Plan, directory: Path, first: Callable[[str], tuple[int, str]]
    ) -> None:
        self._plan = plan
        self._directory = directory
        self._first_process = first
        self._addresses = made.node_addresses(plan)
        self._queue = ContainerQueue(plan, directory)

    def check(self) -> None:
        """Raise Unavailable if the plan needs shaped links and this machine cannot shape them."""
        if self._plan.shaping == "none":
            return
        if sys.platform != "linux" or os.geteuid() != 0:
            raise Unavailable(
                "The links of containers are shaped from outside, which only root on Linux can do: "
                "run as root, or set network_simulation = false."
            )
        missing = [tool for tool in TOOLS if shutil.which(tool) is None]
        if missing:
            raise Unavailable(
                f"The links of containers need {' and '.join(missing)}: install "
                "util-linux, iproute2 and iptables, or set network_simulation = false."
            )

    def begin(self) -> None:
        """Start the queue that delays packets, if the plan needs it."""
        if self._plan.shaping == "queue":
            self._queue.begin()

    def check_queue(self) -> None:
        """Raise BackendError if the queue has died, so that no packets pass."""
        if self._plan.shaping == "queue":
            self._queue.processes()

    def shape(self, node: str, link: LinkShape) -> None:
        """See ``Backend``."""
        veth.check_link_change(self._plan, node, link)
        with self._locked():
            self._write(node, replace(self._request(node), link=link))
            if enter := self._enter(node):
                self._shape(node, enter)
        if self._plan.shaping == "queue":
            self._queue.change(self._addresses[node], link)

    def set_blocked_nodes(self, node: str, others: Collection[str]) -> None:
        """See ``Backend``."""
        self._check_shaping()
        with self._locked():
            self._change_cuts(node, others)

    def restore(self, node: str) -> None:
        """Shape the new link of a node that was started again."""
        if self._plan.shaping == "none":
            return
        with self._locked():
            if enter := self._enter(node):
                self._shape(node, enter)
                wish = self._request(node)
                self._cut(node, wish.cut, known=set(wish.cut))

    def delete_requests(self) -> None:
        """Delete the wanted links, so that those of the plan apply again."""
        for file in self._directory.glob(f"*{REQUEST_SUFFIX}"):
            file.unlink(missing_ok=True)

    def _change_cuts(self, node: str, others: Collection[str]) -> None:
        wish = self._request(node)
        # Store every possible change first: if this call is interrupted, the next one knows what to
        # undo.
        self._write(node, replace(wish, cut=tuple(sorted({*wish.cut, *others}))))
        for other in others:
            self._write(
                other, replace(self._request(other), cut=_add(self._request(other).cut, node))
            )
        self._cut(node, others, known={*wish.cut, *others})
        for other in set(wish.cut) - set(others):
            left = tuple(name for name in self._request(other).cut if name != node)
            self._write(other, replace(self._request(other), cut=left))
        self._write(node, replace(wish, cut=tuple(sorted(others))))

    def _shape(self, node: str, enter: tuple[str, ...]) -> None:
        link = self._request(node).link
        ingress = f"{made.ingress_prefix(self._plan.key)}{list(self._addresses).index(node)}"
        wire = veth.VethPair(enter, DEVICE, (), self._host_device(enter), ingress)
        veth.shape(wire, link, self._plan.shaping)
        batch("ip", enter, [f"link set {DEVICE} {veth.segments_option(link, self._plan.shaping)}"])

    def _cut(self, node: str, others: Collection[str], *, known: set[str]) -> None:
        """Block traffic between nodes that are running; for others this happens when they start."""
        if not known:
            return
        enter = {name: self._enter(name) for name in {node, *known}}
        running = {name: words for name, words in enter.items() if words}
        if node in running:
            addresses = {name: self._addresses[name] for name in running}
            partitions.set_blocked_nodes(node, set(others) & set(running), addresses, running)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the links, against other threads and processes.

        A link is restored both by the process that starts a container and by the one that follows
        the engine's events. If a fault came in between, one of them would undo it with an old file.
        """
        with (self._directory / LOCK).open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def _enter(self, node: str) -> tuple[str, ...]:
        """Return the words that run a command in a node's network; none if the node is not running.

        Raises:
            BackendError: the engine's processes run on another machine, as with Docker Desktop.
        """
        pid, container = self._first_process(node)
        if pid == 0:
            return ()
        try:
            of_here = container in Path(f"/proc/{pid}/cgroup").read_text()
        except FileNotFoundError:
            of_here = False
        if not of_here:
            if self._first_process(node)[0] != pid:
                return ()  # it has just ended
            raise BackendError(
                f"The network of {node} is on another machine, where its engine runs: set "
                "network_simulation = false."
            )
        return ("nsenter", "-t", str(pid), "-n")

    def _host_device(self, enter: tuple[str, ...]) -> str:
        """Return the name of this machine's end of the virtual cable into a network."""
        inside = run_command([*enter, "ip", "-o", "link", "show", DEVICE])
        index = re.search(rf"{DEVICE}@if(\d+):", inside)
        for line in run_command(["ip", "-o", "link", "show"]).splitlines():
            number, name = line.split(":", 2)[:2]
            if index is not None and number == index[1]:
                return name.strip().partition("@")[0]
        raise BackendError(f"The other end of {DEVICE} is not on this machine: {inside.strip()}")

    def _check_shaping(self) -> None:
        if self._plan.shaping == "none":
            raise BackendError(
                "The links cannot be changed: the fleet was started without network simulation. To "
                "change them, set network_simulation = true in its file and start it again."
            )

    def _request(self, node: str) -> LinkRequest:
        try:
            return msgspec.json.decode(self._file(node).read_bytes(), type=prepared(LinkRequest))
        except FileNotFoundError:
            unlimited = node in (BOOTSTRAP, PROBE)
            return LinkRequest(LinkShape() if unlimited else self._plan.peer(node).link)

    def _write(self, node: str, wish: LinkRequest) -> None:
        new = self._file(node).with_suffix(".new")
        new.write_bytes(msgspec.json.encode(wish))
        new.replace(self._file(node))

    def _file(self, node: str) -> Path:
        return self._directory / f"{node}{REQUEST_SUFFIX}"


def _add(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    return tuple(sorted({*names, name}))
