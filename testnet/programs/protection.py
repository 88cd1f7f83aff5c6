"""Decides which of the user's folders get overlays, and names what stays unprotected."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator

from p2pfl_torrent.wording import some_of
from testnet.plans.plan import Plan
from testnet.programs import inputs, layout, node, overlays, work_directory
from testnet.programs.workload import Workload
from testnet.runs.run_directory import RunDir

MAX_NAMED = 30


def protect_files(run: RunDir, plan: Plan, workload: Workload) -> list[str]:
    """Request each peer's overlays, and return warnings about what they do not protect."""
    if not workload.program or plan.backend == "docker":  # whose mounts are read-only
        return []
    reached = inputs.reachable_folders(workload, len(plan.peers))
    system = [each for each in sorted(reached & inputs.IMAGE_FOLDERS) if os.access(each, os.W_OK)]
    failures = dict.fromkeys(system, "the system needs that folder")
    while covered := inputs.outermost(sorted(reached - failures.keys())):
        if not (failed := overlays.find_failures(run.node_folder(plan.peers[0].name), covered)):
            break
        failures |= failed  # the folders inside these may still get overlays
    room = layout.COPIED_BYTES // len(plan.peers)
    runs = os.path.realpath(run.path.parent)
    sources = set()
    arguments = set[str]()
    for peer in plan.peers:
        source = layout.Source(workload.directory, workload.data(peer.number), room, runs, covered)
        overlays.request(run.node_folder(peer.name), source)
        sources.add(source)
        paths = inputs.absolute_arguments(workload, peer.number)
        arguments.update(path for path in paths if not source.is_covered(os.path.realpath(path)))
    warnings = [_describe_failures(failures, sources)] if failures else []
    if arguments:
        warnings.append(
            f"These paths in the program's arguments are not protected: "
            f"{', '.join(sorted(arguments))}. If it writes there, all copies overwrite your files: "
            "press Ctrl-C, and give it a path inside the current directory."
        )
    return warnings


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
