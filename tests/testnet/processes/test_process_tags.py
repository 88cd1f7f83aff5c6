"""Processes are found by their tags, and no other process is signalled."""

import dataclasses
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from testnet.processes import process_tags

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="marks are read from /proc")

RUN = f"test-marks-{os.getpid()}"


@contextmanager
def marked(node: str, command: str = "echo; exec sleep 600") -> Iterator[subprocess.Popen[bytes]]:
    environment = {**os.environ, **process_tags.tag_variables(RUN, node)}
    with subprocess.Popen(
        ["sh", "-c", command], env=environment, stdout=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process
        finally:
            process.kill()


def test_a_process_is_found_by_run_and_node_until_it_ends() -> None:
    with marked("peer-1") as one, marked("peer-2") as other:
        assert {found.pid for found in process_tags.find_processes(RUN)} == {one.pid, other.pid}
        [found] = process_tags.find_processes(RUN, ["peer-2"])
        assert (found.pid, found.node, found.run) == (other.pid, "peer-2", RUN)
        assert RUN in process_tags.runs()
        assert not process_tags.find_processes(f"{RUN}x")
        process_tags.kill_processes(RUN, ["peer-1"])
        assert one.wait(10) == -signal.SIGKILL
        assert [found.pid for found in process_tags.find_processes(RUN)] == [other.pid]
    assert RUN not in process_tags.runs()


def test_children_inherit_the_tag() -> None:
    with marked("peer-1", "sleep 600 & echo; wait") as shell:
        assert len(process_tags.find_processes(RUN)) == 2
        process_tags.kill_processes(RUN)
        assert shell.wait(10) == -signal.SIGKILL
        assert not process_tags.find_processes(RUN)


@pytest.mark.parametrize("kernel", ["with handles", "without"])
def test_a_process_with_a_reused_id_is_not_signalled(
    kernel: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kernel == "without":

        def refuse(pid: int, flags: int = 0) -> int:
            raise OSError(38, "Function not implemented")

        monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    with marked("peer-1") as process:
        [found] = process_tags.find_processes(RUN)
        earlier = dataclasses.replace(found, start_ticks=found.start_ticks - 1)
        assert not process_tags.send_signal(earlier, signal.SIGKILL)
        assert process_tags.wait([earlier], 0.0) == []
        assert process.poll() is None
        assert process_tags.wait([found], 0.0) == [found]
        assert process_tags.send_signal(found, signal.SIGKILL)
        assert process_tags.wait([found], 10.0) == []
        process.wait(10)
        assert not process_tags.send_signal(found, signal.SIGKILL)


@pytest.mark.thorough
def test_a_process_is_found_even_during_exec() -> None:
    program = 'echo; i=0; [ "$1" = 0 ] || exec sh -c "$0" "$0" $(($1 - 1)); exec sleep 600'
    looping = f'p=\'{program}\'; exec sh -c "$p" "$p" 200'
    with marked("peer-1", looping) as process:
        for _ in range(200):
            assert [found.pid for found in process_tags.find_processes(RUN)] == [process.pid]
