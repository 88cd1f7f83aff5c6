"""Decides which of the user's folders get overlays, and names what stays unprotected."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from p2pfl_torrent.wording import some_of
from testnet import ray_cluster
from testnet.backends import Backend
from testnet.network.command import SECONDS
from testnet.plans.plan import PeerPlan, Plan
from testnet.programs import inputs, layout, node, overlays, work_directory
from testnet.programs.workload import Workload
from testnet.runs.run_directory import RunDir

MAX_NAMED = 30


def protect_files(run: RunDir, backend: Backend, workload: Workload) -> list[str]:
    """Request each peer's overlays, and return warnings about what they do not protect.

    On a cluster, the nodes must have been built, since each machine tries its own overlays.
    """
    plan = backend.plan
    if not workload.program or plan.backend == "docker":  # whose mounts are read-only
        return []
    reached = inputs.reachable_folders(workload, len(plan.peers))
    room = layout.COPIED_BYTES // len(plan.peers)
    runs = os.path.realpath(run.path.parent)
    machines_by_warning = defaultdict(list)
    arguments = set[str]()
    for machine, peers in _by_machine(run, plan).items():
        first = peers[0].name
        in_node = partial(backend.run_command, first, timeout=SECONDS) if machine else None
        covered, failures = _try_overlays(run.node_folder(first), reached, in_node)
        sources = set()
        for peer in peers:
            data = workload.data(peer.number)
            source = layout.Source(workload.directory, data, room, runs, covered)
            overlays.request(run.node_folder(peer.name), source)
            sources.add(source)
            paths = inputs.absolute_arguments(workload, peer.number)
            arguments.update(
                path for path in paths if not source.is_covered(os.path.realpath(path))
            )
        if failures:
            machines_by_warning[_describe_failures(failures, sources)].append(machine)
    warnings = [
        f"{warning} This concerns the peers on {some_of(machines)}." if any(machines) else warning
        for warning, machines in machines_by_warning.items()
    ]
    if arguments:
        warnings.append(
            f"These paths in the program's arguments are not protected: "
            f"{', '.join(sorted(arguments))}. If it writes there, all copies overwrite your files: "
            "press Ctrl-C, and give it a path inside the current directory."
        )
    return warnings


def _by_machine(run: RunDir, plan: Plan) -> dict[str, list[PeerPlan]]:
    """Return the peers by the names of their machines; without a cluster, that name is ""."""
    machines = ray_cluster.read_machines(run.path)
    found = defaultdict(list)
    for peer in plan.peers:
        found[machines[peer.name].name if machines else ""].append(peer)
    return found


def _try_overlays(
    folder: Path, reached: set[str], run_in_node: Callable[[list[str]], str] | None
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the folders that get an overlay, and the reason for each one that cannot."""
    system = [each for each in sorted(reached & inputs.IMAGE_FOLDERS) if os.access(each, os.W_OK)]
    failures = dict.fromkeys(system, "the system needs that folder")
    while covered := inputs.outermost(sorted(reached - failures.keys())):
        if not (failed := overlays.find_failures(folder, covered, run_in_node)):
            break
        failures |= failed  # the folders inside these may still get overlays
    return covered, failures


def _linked_originals(source: layout.Source) -> Iterator[str]:
    """Yield the unprotected files that a peer links to; for several, their common folder."""
    groups = defaultdict(list)
    for name, path in layout.plan_layout(source).links.items():
        if not source.is_covered(path):
            shown = name.partition("/")[2] if name.startswith(f"{layout.WORK}/") else path
            groups[shown[0] + shown[1:].partition("/")[0]].append(shown)
    for names in groups.values():
        name = os.path.commonpath([min(names), max(names)])
        if not layout.belongs_to_tool(os.path.join(source.directory, name)):
            yield name


def _describe_failures(failures: dict[str, str], sources: Iterable[layout.Source]) -> str:
    linked = {name for source in sources for name in _linked_originals(source)}
    names = ", ".join(sorted(linked))
    if len(linked) > MAX_NAMED:
        names = f"files all over these folders, such as {some_of(sorted(linked))}"
    large = f", or to what is too large to copy: {names}" if linked else ""
    return (
        f"Your files in {some_of(list(failures))} are not fully protected "
        f"({next(iter(failures.values()))}). The program changes them if it writes to an absolute "
        f"path or an argument with ../{large}. If it does, press Ctrl-C and use --backend docker."
    )


def keep_only_results(run: RunDir, plan: Plan) -> None:
    """Remove from the run directory the user's files that no peer has changed."""
    for folder in (run.node_folder(peer.name) for peer in plan.peers):
        for name in (layout.WORK, node.DATASETS):
            work_directory.keep_only_results(folder / name)
        if plan.backend != "docker":
            overlays.tidy(folder)
