"""The commands that run in a fleet's nodes, and what their logs say."""

from functools import partial
from pathlib import Path

from p2pfl_torrent.cli.child_processes import error_message
from p2pfl_torrent.cli.training_task import NO_GPU_FOUND
from p2pfl_torrent.runlog import EVENTS
from testnet import sites
from testnet.backends import BOOTSTRAP, Backend, ProcessSpec
from testnet.faults import clocks
from testnet.plans import fleet_keys, gpu
from testnet.plans.plan import PeerPlan, Plan
from testnet.programs import node, overlays, peer_files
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
    environment = fleet_keys.secret_variable(run.state)
    return ProcessSpec(
        MODULE, ["bootstrap", *listen, "--state", state], environment, run.log(BOOTSTRAP)
    )


def peer_process(run: RunDir, backend: Backend, name: str) -> ProcessSpec:
    """Return the command of a peer, with its part of the data.

    Raises:
        Unavailable: a fault changes the peer's clock, which this machine does not support.
    """
    plan = backend.plan
    who = plan.peer(name)
    arguments = [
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
    environment |= fleet_keys.secret_variable(run.state)
    if who.site and not plan.is_virtual:  # no cable leads to this machine's proxy
        environment["no_proxy"] = "*"
    if (program := _program_file(run, name)).exists():
        environment.update(peer_files.thread_variables(plan, who))
        if "--bootstrap" not in arguments:
            arguments += ["--bootstrap", address(run.log(BOOTSTRAP)) or ""]
        module, first = node.MODULE, [backend.path_in_node(program)]
    else:
        own = run.node_folder(name) / peer_files.SITE_FILE
        files = [run.swarm, own] if own.exists() else [run.swarm]
        module, first = MODULE, ["join", *map(backend.path_in_node, files), "--plain"]
    if has_overlays := (run.node_folder(name) / overlays.FILE).exists():
        folder = backend.path_in_node(run.node_folder(name))
        module, first = overlays.MODULE, [folder, plan.backend, module, *first]
    return ProcessSpec(module, [*first, *arguments], environment, run.log(name), has_overlays)


def start_mark(run: RunDir, name: str) -> int:
    """Return how much a peer has logged so far, for ``has_started`` after its next start."""
    is_program = _program_file(run, name).exists()
    return size(run.peer_run_dir(name) / EVENTS if is_program else run.log(name))


def has_started(run: RunDir, name: str, mark: int) -> bool:
    """Return whether a peer has loaded all that it needs. A program may never print its address."""
    if _program_file(run, name).exists():
        return start_mark(run, name) > mark
    return address(run.log(name), mark) is not None


def _program_file(run: RunDir, name: str) -> Path:
    return run.node_folder(name) / peer_files.PROGRAM_FILE


def _network_options(run: RunDir, plan: Plan, peer: PeerPlan) -> list[str]:
    """Return where a peer listens, and the bootstrap node's address if its site needs another."""
    site = peer.router
    if site is None or plan.is_virtual:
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


def has_found_no_gpu(log: Path) -> bool:
    """Return whether a peer has found no GPU for its share, at any of its starts."""
    sentence = NO_GPU_FOUND.encode()
    try:
        with log.open("rb") as file:
            return any(sentence in line for line in iter(partial(file.readline, HEAD), b""))
    except OSError:
        return False


def last_line(log: Path) -> str:
    """Return the last line of a log: if the process failed, this is its error message."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, size(log) - HEAD))
            return error_message(file.read())
    except OSError:
        return ""
