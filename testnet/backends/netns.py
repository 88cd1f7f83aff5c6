"""Runs peers in network namespaces, each with its own address and link. Needs no root.

The run's process ``switch`` holds all namespaces; see ``network.namespaces``. A peer behind a site
has two: its router takes its place at the switch, with its address and its link, and the peer runs
in a second one behind the router.
"""

import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from testnet import sites
from testnet.backends import BOOTSTRAP, PROBE, ProcessStatus
from testnet.backends.plain_processes import ProcessBackend
from testnet.network import namespaces, partitions, queue
from testnet.network import veth as wires
from testnet.network.command import add_system_tools, batch, run_command
from testnet.network.namespaces import namespace_file, setup_script
from testnet.plans.plan import LinkShape
from testnet.processes import process_tags
from testnet.testnet_errors import BackendError, Unavailable

SWITCH = "switch"
QUEUE = "queue"
NETWORK = "network"
PROBE_ADDRESS = "198.19.255.254"
PREFIX_BITS = 15  # of 198.18.0.0/15, reserved for benchmarks (RFC 2544)
DEVICE = "eth0"
QUEUE_NUMBER = 7  # any number: the switch's namespace has no other queue


class NetnsBackend(ProcessBackend):
    """Nodes in network namespaces; see ``Backend``."""

    def build(self) -> None:
        """See ``Backend``.

        Raises:
            Unavailable: this machine cannot create namespaces.
        """
        self.check()
        self.remove()
        self._network.mkdir(parents=True, exist_ok=True)
        self._start_switch()
        self._create_network()
        self._create_sites()
        if self.plan.shaping == "queue":
            self._start_queue()

    def shape(self, node: str, link: LinkShape) -> None:
        """See ``Backend``."""
        way = self.veth_pair(node)
        wires.check_link_change(self.plan, node, link)
        wires.shape(way, link, self.plan.shaping)
        batch(
            "ip",
            way.enter_node,
            [f"link set {DEVICE} {wires.segments_option(link, self.plan.shaping)}"],
        )
        if self.plan.shaping == "queue":
            with queue.edit_table(self._table_file) as table:
                table[self._addresses[node]] = (link.delay, link.loss)
            for process in self._require_running([QUEUE]):
                process_tags.send_signal(process, signal.SIGHUP)

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        """See ``Backend``."""
        holder = self.holder_pid()
        enter = {name: self._inside(holder, name) for name in self._addresses}
        partitions.set_blocked_nodes(node, others, self._addresses, enter)

    def status(self) -> dict[str, ProcessStatus]:
        """See ``Backend``.

        Raises:
            BackendError: the queue that delays packets has died, so that none pass.
        """
        if self.plan.shaping == "queue" and self._processes([SWITCH]):
            self._require_running([QUEUE])
        return super().status()

    @property
    def _network(self) -> Path:
        return self.run_dir / "network"

    @property
    def _addresses(self) -> dict[str, str]:
        peers = {peer.name: peer.address for peer in self.plan.peers}
        return {BOOTSTRAP: self.plan.bootstrap, PROBE: PROBE_ADDRESS, **peers}

    def _link(self, node: str) -> LinkShape:
        return LinkShape() if node in (BOOTSTRAP, PROBE) else self.plan.peer(node).link

    def check(self) -> None:
        """Raise Unavailable if no namespaces can be created."""
        add_system_tools()
        tools = ["ip", "tc", "nsenter", "unshare", "setsid"]
        if self.plan.shaping == "queue":
            tools.append("iptables")
        if missing := [tool for tool in tools if shutil.which(tool) is None]:
            raise Unavailable(
                f"Network namespaces need {' and '.join(missing)}: install iproute2, util-linux "
                "and iptables, or use the back end process."
            )
        try:
            run_command([*namespaces.unshare_command(), "true"])
        except BackendError as error:
            if namespaces.is_restricted_by_apparmor():
                raise Unavailable(namespaces.describe_refusal()) from error
            raise Unavailable(
                "This user may not create network namespaces (a container without privileges?): "
                f"use the back end process. {error}"
            ) from error

    def _start_switch(self) -> None:
        """Start the process that holds all namespaces."""
        self._start_server(SWITCH, namespaces.holder_command(), namespaces.READY)

    def _create_network(self) -> None:
        """Create the switch, the nodes' namespaces and their links, and shape the links."""
        holder = self.holder_pid()
        switch = self._switch(holder)
        made = ["link add bridge type bridge", "link set bridge up", "link set lo up"]
        shapes = {}
        for node, address in self._addresses.items():
            shapes[node] = wires.new_link_commands(
                DEVICE, _port(node), self._link(node), self.plan.shaping
            )
            made += [
                f"netns add {node}",
                f"link add {_port(node)} type veth peer name {DEVICE} "
                f"address {_mac_address(address)} netns {node}",
                f"link set {_port(node)} master bridge up",
                *shapes[node].made,
            ]
        shaped = [line for shape in shapes.values() for line in shape.outside]
        run_command([*switch, "sh", "-s"], stdin=setup_script(made, shaped))
        # Permanent ARP entries: ARP packets would be neither delayed nor lost, and the kernel keeps
        # at most a thousand learnt entries for all nodes together.
        neighbours = {
            address: f"neighbour replace {address} lladdr {_mac_address(address)} dev {DEVICE}"
            for address in self._addresses.values()
        }
        for node, address in self._addresses.items():
            inside = self._inside(holder, node)
            segments = wires.segments_option(self._link(node), self.plan.shaping)
            self._pin_congestion(inside)
            lines = [
                "link set lo up",
                f"address add {address}/{PREFIX_BITS} dev {DEVICE}",
                f"link set {DEVICE} {segments} up",
                *(line for other, line in neighbours.items() if other != address),
            ]
            run_command([*inside, "sh", "-s"], stdin=setup_script(lines, shapes[node].inside))

    def _create_sites(self) -> None:
        """Turn the namespace of each peer with a site into a router, and put a host behind it."""
        routers = {peer.name: router for peer in self.plan.peers if (router := peer.router)}
        if not routers:
            return
        holder = self.holder_pid()
        self._open_internet(holder, routers)
        for node, router in routers.items():
            script = router.router_script([namespace_file(holder, _host_behind(node))])
            run_command([*self._inside(holder, node), "sh", "-s"], stdin=script)
            host = self._inside(holder, _host_behind(node))
            self._pin_congestion(host)
            segments = wires.segments_option(self._link(node), self.plan.shaping)
            run_command([*host, "sh", "-s"], stdin=router.host_script(1))
            batch("ip", host, [f"link set {DEVICE} {segments}"])

    def _open_internet(self, holder: int, routers: Mapping[str, sites.Router]) -> None:
        """Add the hosts' namespaces, and let every site reach the bootstrap node."""
        switch, bootstrap = self._switch(holder), self._inside(holder, BOOTSTRAP)
        batch("ip", switch, [f"netns add {_host_behind(node)}" for node in routers])
        # Nodes run without privileges, and some sites let out only port 443.
        run_command([*bootstrap, "sysctl", "-q", "-w", "net.ipv4.ip_unprivileged_port_start=0"])
        if not self.plan.has_ipv6:
            return
        lines = [f"address add {sites.IPV6_GATEWAY}/64 dev bridge nodad"]
        lines += [line for router in routers.values() for line in router.internet_commands()]
        run_command([*switch, "sh", "-s"], stdin=setup_script(lines, ipv6=True))
        run_command([*switch, "sysctl", "-q", "-w", "net.ipv6.conf.all.forwarding=1"])
        lines = sites.public_ipv6_commands(self.plan.bootstrap)
        run_command([*bootstrap, "sh", "-s"], stdin=setup_script(lines, ipv6=True))

    def _pin_congestion(self, inside: Sequence[str]) -> None:
        wanted = self.plan.congestion
        if not wanted:
            return
        try:
            run_command(
                [*inside, "sysctl", "-q", "-w", f"net.ipv4.tcp_congestion_control={wanted}"]
            )
        except BackendError as error:
            allowed = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
            raise BackendError(
                f"TCP cannot use {wanted} here: set the fleet's congestion to one of "
                f"{allowed.read_text().strip()}, or remove it for the system's default."
            ) from error

    def _start_queue(self) -> None:
        with queue.edit_table(self._table_file) as table:
            table.clear()
            for peer in self.plan.peers:
                table[peer.address] = (peer.link.delay, peer.link.loss)
        holder = self.holder_pid()
        switch = self._switch(holder)
        run_command([*switch, "sysctl", "-q", "-w", "net.bridge.bridge-nf-call-iptables=1"])
        rule = ["FORWARD", "-m", "physdev", "--physdev-is-bridged", "-j", "NFQUEUE"]
        run_command([*switch, "iptables", "-A", *rule, "--queue-num", str(QUEUE_NUMBER)])
        program = [sys.executable, "-m", "testnet.network.queue"]
        arguments = ["--queue", str(QUEUE_NUMBER), "--seed", str(self.plan.seed)]
        command = [
            *namespaces.enter_command(holder),
            "--net",
            *program,
            *arguments,
            str(self._table_file),
        ]
        self._start_server(QUEUE, command, queue.READY)

    def _start_server(self, node: str, command: Sequence[str], ready: str) -> None:
        process_tags.start(self.plan.key, node, command, self._network / node, ready=ready)

    @property
    def _table_file(self) -> Path:
        return self._network / "delays.json"

    def _require_running(self, nodes: Sequence[str]) -> list[process_tags.TaggedProcess]:
        found = self._processes(nodes)
        if not found:
            raise BackendError(
                f"The {nodes[0]} of run {self.plan.run} has died, so that no packets pass any "
                f"more: end the run and start it again (see {self._network / nodes[0]})."
            )
        return found

    def holder_pid(self) -> int:
        """Return the id of the process that holds the run's namespaces."""
        return self._require_running([SWITCH])[0].pid

    def _switch(self, holder: int) -> tuple[str, ...]:
        return (*self._tag_command, *namespaces.enter_command(holder), "--net", "--mount")

    def _inside(self, holder: int, node: str) -> tuple[str, ...]:
        return (
            *self._tag_command,
            *namespaces.enter_command(holder),
            f"--net={namespace_file(holder, node)}",
        )

    @property
    def _tag_command(self) -> tuple[str, ...]:
        """Return the words that tag a command as the run's, since it may outlive its starter."""
        return ("env", *(f"{name}={value}" for name, value in self._tag_variables(NETWORK).items()))

    def veth_pair(self, node: str) -> wires.VethPair:
        """Return the virtual cable between a node and the switch."""
        holder = self._holder_of(node)
        port = _port(node)
        ingress = wires.ingress_device(port)
        return wires.VethPair(
            self._inside(holder, node), DEVICE, self._switch(holder), port, ingress
        )

    def _holder_of(self, node: str) -> int:
        if node not in self._addresses:
            raise BackendError(f"Run {self.plan.run} has no node {node}.")
        return self.holder_pid()

    def _network_file(self, node: str) -> str:
        has_site = any(peer.name == node and peer.site for peer in self.plan.peers)
        return namespace_file(self._holder_of(node), _host_behind(node) if has_site else node)

    def _server_enter_command(self) -> Sequence[str]:
        return namespaces.enter_command(self.holder_pid()) if os.geteuid() else ()

    def _enter_command(self, node: str) -> Sequence[str]:
        """Enter the namespace that has the node's link, which behind a site is the router's."""
        holder = self._holder_of(node)
        return (*namespaces.enter_command(holder), f"--net={namespace_file(holder, node)}")


def _host_behind(node: str) -> str:
    """Return the namespace of a peer that is behind a router."""
    return f"{node}-host"


def _port(node: str) -> str:
    """Return the switch's end of a node's cable. Names of devices have at most 15 characters."""
    return f"w-{node.replace('peer-', '')}"


def _mac_address(address: str) -> str:
    return "02:00:" + ":".join(f"{int(byte):02x}" for byte in address.split("."))
