"""The commands that run in a fleet's nodes, and what their logs say. They are the product's own."""

from __future__ import annotations

from pathlib import Path

from p2pfl_torrent.cli.child_processes import error_message
from testnet import sites
from testnet.backends import BOOTSTRAP, Backend, ProcessSpec
from testnet.faults import clocks
from testnet.plans import gpu
from testnet.plans.plan import PeerPlan, Plan
from testnet.runs.run_directory import RunDir

MODULE = "p2pfl_torrent"
HEAD = 1 << 16  # bytes of a log within which its process prints its address


def bootstrap_process(run: RunDir, backend: Backend) -> ProcessSpec:
    """Return the command of the bootstrap node, whose link is not limited."""
    plan = backend.plan
    state = backend.path_in_node(run.state(BOOTSTRAP))
    listen = ["--listen", f"/ip4/{plan.bootstrap}/tcp/{plan.bootstrap_port}"]
    if plan.has_ipv6:
        listen += ["--listen", _bootstrap_ipv6(plan)]
    return ProcessSpec(MODULE, ["bootstrap", *listen, "--state", state], {}, run.log(BOOTSTRAP))


def peer_process(run: RunDir, backend: Backend, name: str) -> ProcessSpec:
    """Return the command of a peer, with its part of the data.

    Raises:
        Unavailable: a fault changes the peer's clock, which this machine does not support.
    """
    plan = backend.plan
    who = plan.peer(name)
    arguments = [
        *("join", backend.path_in_node(run.swarm), "--plain"),
        *("--part", f"{who.number}/{len(plan.peers)}"),
        *_network_options(run, plan, who),
        *(
            "--state",
            backend.path_in_node(run.state(name)),
            "--run-dir",
            backend.path_in_node(run.peer_run_dir(name)),
        ),
    ]
    environment = {**gpu.environment(who.gpu), **clocks.environment(run, name, backend)}
    if who.site:  # no cable leads to this machine's proxy
        environment["no_proxy"] = "*"
    return ProcessSpec(MODULE, arguments, environment, run.log(name))


def _network_options(run: RunDir, plan: Plan, peer: PeerPlan) -> list[str]:
    """Return where a peer listens, and the bootstrap node's address if its site needs another."""
    site = peer.router
    if site is None:
        return ["--listen", f"/ip4/{peer.address}/tcp/{peer.port}"]
    options = []
    if site.kind.ipv4:
        options += ["--listen", f"/ip4/{site.host_address(1)}/tcp/{peer.port}"]
    if site.kind.ipv6:
        options += ["--listen", f"/ip6/{site.host_address6(1)}/tcp/{peer.port}"]
    tcp, _, node_id = (address(run.log(BOOTSTRAP)) or "").partition("/p2p/")
    if site.kind.only_tls:
        options += ["--bootstrap", f"{tcp}/tls/ws/p2p/{node_id}"]
    elif not site.kind.ipv4:
        options += ["--bootstrap", f"{_bootstrap_ipv6(plan)}/p2p/{node_id}"]
    return options


def _bootstrap_ipv6(plan: Plan) -> str:
    return f"/ip6/{sites.public_ipv6(plan.bootstrap)}/tcp/{plan.bootstrap_port}"


def size(log: Path) -> int:
    """Return the size of a log in bytes, 0 if it does not exist."""
    return log.stat().st_size if log.exists() else 0


def address(log: Path, since: int = 0) -> str | None:
    """Return the address that a process has printed: from then on it listens. None before.

    Args:
        since: bytes of the log that earlier processes wrote.
    """
    try:
        with log.open("rb") as file:
            file.seek(since)
            lines = file.read(HEAD).decode(errors="replace").rpartition("\n")[0].splitlines()
    except OSError:
        return None
    return next((line for line in lines if line.startswith("/ip") and "/p2p/" in line), None)


def last_line(log: Path) -> str:
    """Return the last line of a log: if the process failed, this is its error message."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, size(log) - HEAD))
            return error_message(file.read())
    except OSError:
        return ""
