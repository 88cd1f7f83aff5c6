"""Starts members as processes (``member.py``), controls them and reads their output."""

import json
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.forked import Program

TEST_TIMEOUT = 100.0  # seconds for any step, also on a busy machine

Value = Any
"""A JSON value: the fields of an event, a report or a snapshot."""


class Member:
    """A member's process, and everything that it has printed."""

    def __init__(self, label: str, process: Program) -> None:
        self.label = label
        self.process = process
        self.printed: list[tuple[str, Value]] = []
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        for line in self.process.stdout:
            self._lines.put(line)
        self._lines.put(None)

    def read_line(self, seconds: float) -> bool:
        """Read one line of output, waiting at most ``seconds``; return whether there was one."""
        try:
            line = self._lines.get(timeout=seconds) if seconds else self._lines.get_nowait()
        except queue.Empty:
            return False
        if line is None:
            code = self.process.wait()
            raise AssertionError(f"{self.label} ended with {code}: {self.process.errors()}")
        if not line.endswith("\n"):
            return True  # the process was killed while it wrote this line
        message = json.loads(line)
        self.printed.append((message["kind"], message["value"]))
        return True

    def find(self, kind: str, **values: object) -> Value | None:
        """The first message of a kind with these values that was printed; None if there is none."""
        for printed_kind, value in self.printed:
            if printed_kind == kind and all(value[name] == each for name, each in values.items()):
                return value
        return None

    def wait_for(self, kind: str, **values: object) -> Value:
        """Wait for a message of a kind with these values, and return it."""
        until(lambda: self.find(kind, **values) is not None, [self], f"{kind} {values}")
        return self.find(kind, **values)

    def go(self) -> None:
        """Let the member train and exchange one round."""
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    @property
    def peer_id(self) -> str:
        return str(self.wait_for("Joined")["peer"])

    @property
    def address(self) -> str:
        return str(self.wait_for("addrs")[0])

    def report(self, round: int) -> Value:
        return self.wait_for("report", round=round)

    @property
    def edges(self) -> set[str]:
        """The peers to which the member has an open stream."""
        changes = [value for kind, value in self.printed if kind == "EdgeChanged"]
        last = {value["neighbour"]: value["change"] for value in changes}
        return {neighbour for neighbour, change in last.items() if change == "open"}

    def kill(self) -> None:
        """Send SIGKILL, and wait for the end."""
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        self.kill()
        self._reader.join()
        self.process.close()


def until(condition: Callable[[], bool], members: Sequence[Member], what: str) -> None:
    """Read the members' output until a condition holds."""
    deadline = time.monotonic() + TEST_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            last = {member.label: member.printed[-3:] for member in members}
            raise AssertionError(f"no {what} within {TEST_TIMEOUT:g} s; last printed: {last}")
        has_output = [member.read_line(0.0) for member in members]
        if not any(has_output):
            members[0].read_line(0.01)


class Swarm:
    """The members started so far. Their configurations differ only in the bootstrap addresses."""

    def __init__(self, directory: Path, sections: Mapping[str, Any], megabytes: int) -> None:
        self.members: list[Member] = []
        self._directory = directory
        self._sections = sections
        self._megabytes = megabytes
        self._stack = ExitStack()

    def start(self, bootstrap: Sequence[str], state: str = "") -> Member:
        """Start a member that joins through these addresses."""
        number = len(self.members) + 1
        config = self._directory / f"peer-{number}.yaml"
        sections = {**self._sections, "network": {"bootstrap": list(bootstrap)}}
        if state:
            sections["storage"] = {"state_dir": state}
        config.write_text(yaml.safe_dump(sections), encoding="utf-8")
        process = Program(
            "tests.peer.member",
            *(config, str(number), str(self._megabytes)),
            environment={"TMPDIR": str(self._directory)},
        )
        member = Member(f"peer-{number}", process)
        self._stack.callback(member.close)
        self.members.append(member)
        return member

    def close(self) -> None:
        self._stack.close()


@contextmanager
def swarm(directory: Path, sections: Mapping[str, Any], megabytes: int = 1) -> Iterator[Swarm]:
    """A swarm of processes, which all end with the block."""
    result = Swarm(directory, sections, megabytes)
    try:
        yield result
    finally:
        result.close()


@contextmanager
def bootstrap_node() -> Iterator[tuple[Program, str]]:
    """Start a bootstrap node, and yield it with its address."""
    with Program("p2pfl_torrent", "bootstrap") as process:
        yield process, process.stdout.readline().strip()
