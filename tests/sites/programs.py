"""Runs Python programs on the hosts of a laboratory."""

import json
import os
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.laboratory import Laboratory, why_no_laboratory
from p2pfl_torrent.cli.child_processes import ChildProcess, ProcessFailedError

ROOT = Path(__file__).parents[2]
PATIENCE = 120.0  # seconds for a line: importing torch is slow on a busy machine

_REASON = why_no_laboratory()
NEEDS_LABORATORY = [
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.skipif(bool(_REASON), reason=_REASON),
]


class Programs(ExitStack):
    """Starts programs, and ends them when it is closed. They do not see the machine's proxy."""

    def __init__(self, lab: Laboratory) -> None:
        super().__init__()
        self._lab = lab

    def start(self, host: str, *arguments: object) -> ChildProcess:
        """Start Python with these arguments."""
        variables = {
            name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
        }
        process = ChildProcess(
            host,
            [str(argument) for argument in arguments],
            self.enter_context(tempfile.TemporaryFile()),
            program=(*self._lab.enter_command(host), sys.executable, "-u"),
            environment={**variables, "PYTHONPATH": str(ROOT)},
        )
        self.callback(process.end)
        return process


def line_with(process: ChildProcess, text: str) -> str:
    """Return the next line of a program's output that contains a text."""
    while text not in (line := process.next_line(PATIENCE)):
        pass
    return line


def output_of(process: ChildProcess) -> str:
    """Return all that a program prints from now on. It must end without an error."""
    lines = []
    with suppress(ProcessFailedError):
        while True:
            lines.append(process.next_line(PATIENCE))
    assert process.check()
    return "\n".join(lines)


def call(process: ChildProcess, *command: object) -> Any:
    """Send a command to a program of ``bare_host``, and return its answer."""
    process.send_line(json.dumps(command))
    return json.loads(process.next_line(PATIENCE))
