"""Decides which of the user's folders get overlays, and names what stays unprotected."""

from __future__ import annotations

import os
from pathlib import Path

from p2pfl_torrent.wording import some_of
from testnet.plans.plan import Plan
from testnet.programs import inputs, node, overlays, work_directory
from testnet.programs.workload import Workload
from testnet.runs.run_directory import RunDir


def protect_files(run: RunDir, plan: Plan, workload: Workload) -> str:
    """Request each peer's overlays. Returns a warning if some are impossible, or else ""."""
    if not workload.program or plan.backend == "docker":  # whose mounts are read-only
        return ""
    reached = inputs.reachable_folders(workload, len(plan.peers))
    system = [each for each in sorted(reached & inputs.IMAGE_FOLDERS) if os.access(each, os.W_OK)]
    failures = dict.fromkeys(system, "the system needs that folder")
    while covered := inputs.outermost(sorted(reached - failures.keys())):
        if not (failed := overlays.find_failures(run.node_folder(plan.peers[0].name), covered)):
            break
        failures |= failed  # the folders inside these may still get overlays
    for peer in plan.peers:
        overlays.request(run.node_folder(peer.name), covered)
    if not failures:
        return ""
    room, runs = work_directory.COPIED_BYTES // len(plan.peers), os.path.realpath(run.path.parent)
    linked = {
        str(name)
        for data in {workload.data(peer.number) for peer in plan.peers}
        for name, path in work_directory.plan_layout(
            Path(workload.directory), data, room, runs
        ).links.items()
        if not any(map(path.is_relative_to, covered)) and not work_directory.belongs_to_tool(path)
    }
    names = some_of(sorted(linked, key=lambda name: (name.count("/"), name))) if linked else ""
    large = f", or to what is too large to copy: {names}" if linked else ""
    return (
        f"Your files in {some_of(list(failures))} are not fully protected "
        f"({next(iter(failures.values()))}). The program changes them if it writes to an absolute "
        f"path or an argument with ../{large}. If it does, press Ctrl-C and use --backend docker."
    )


def keep_only_results(run: RunDir, plan: Plan) -> None:
    """Remove from the run directory the user's files that no peer has changed."""
    for folder in (run.node_folder(peer.name) for peer in plan.peers):
        for name in (node.WORK, node.DATASETS):
            work_directory.keep_only_results(folder / name)
        if plan.backend != "docker":
            overlays.tidy(folder)
