"""Starts the processes of a benchmark, which are controlled with lines of text."""

import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any

from benchmarks.swarm_member import MemberSpec
from p2pfl_torrent.cli.child_processes import ChildProcess, ChildProcesses
from p2pfl_torrent.cli.child_processes import ProcessFailedError as ProcessFailed

__all__ = ["ChildProcess", "ProcessFailed", "ProcessGroup", "joined_swarm", "joining_swarm"]


class ProcessGroup(ChildProcesses):
    """Runs modules of this package as processes, and ends them after the ``with`` block."""

    def start(
        self,
        label: str,
        module: str,
        *arguments: Any,
        python: str = sys.executable,
        within: Sequence[str] = (),
        **options: Any,
    ) -> ChildProcess:
        """Run ``python -m benchmarks.MODULE``; see ``ChildProcess`` for the options.

        Args:
            arguments: strings, or dataclasses, which are passed as JSON.
            within: words to put before the command, for example to enter a namespace.
        """
        if "environment" not in options:  # SIGTERM leaves no time to remove temporary files
            scratch = self.enter_context(tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-"))
            options["environment"] = {**self.environment, "TMPDIR": scratch}
        words = [each if isinstance(each, str) else json.dumps(asdict(each)) for each in arguments]
        program = [*within, python]
        return super().start(label, f"benchmarks.{module}", *words, program=program, **options)


@contextmanager
def joined_swarm(specs: Sequence[MemberSpec]) -> Iterator[list[ChildProcess]]:
    """Start the peers of a swarm, and wait until all have joined.

    The first one creates the swarm.
    """
    with joining_swarm(specs) as fleet:
        for process in fleet:
            process.wait_for("ready")
        yield fleet


@contextmanager
def joining_swarm(
    specs: Sequence[MemberSpec], within: Sequence[Sequence[str]] = ()
) -> Iterator[list[ChildProcess]]:
    """Start the peers of a swarm. The first one creates it, and the others begin to join.

    Peers with ``waits`` are all listening then, and join when they receive a line.

    Args:
        within: for each peer, words to put before its command.
    """
    with ProcessGroup() as processes:
        fleet: list[ChildProcess] = []
        entry: list[str] = []
        for spec, words in zip(specs, within or [()] * len(specs), strict=True):
            network = {**spec.network, "bootstrap": list(entry)}
            task = replace(spec, config={**spec.config, "network": network})
            process = processes.start(f"member {spec.place}", "swarm_member", task, within=words)
            fleet.append(process)
            if not entry:
                entry.append(process.wait_for("address")["address"])
        for process, spec in zip(fleet[1:], specs[1:], strict=True):
            if spec.waits:
                process.wait_for("address")
        yield fleet
