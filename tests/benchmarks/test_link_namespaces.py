"""Namespaces with shaped links, as the benchmark ``links`` uses them."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from benchmarks.harness.link_namespaces import (
    LinkRates,
    NetworkError,
    link_bytes,
    remove_stale,
    shaped_namespaces,
)
from testnet.backends.netns import NetnsBackend
from testnet.processes import process_tags
from testnet.testnet_errors import Unavailable
from tests.testnet import fleets

try:
    NetnsBackend(fleets.plan("links", [LinkRates()]), Path()).check()
    REASON = ""
except Unavailable as error:
    REASON = str(error)
needs_netns = pytest.mark.skipif(bool(REASON), reason=REASON)


def runs_of(pid: int) -> list[str]:
    """Return the runs whose namespaces a process has created."""
    return [run for run in process_tags.runs() if run.startswith(f"links-{pid}-")]


@pytest.mark.netns
@needs_netns
def test_namespaces_reach_each_other_and_are_removed() -> None:
    serve = textwrap.dedent(
        """
        import socket, sys
        server = socket.create_server((sys.argv[1], 7001))
        print(flush=True)
        server.accept()[0].recv(1)
        print(flush=True)
        sys.stdin.read()
        """
    )
    with shaped_namespaces([LinkRates(1e6, 1e6), LinkRates()]) as (one, other):
        assert len(runs_of(os.getpid())) == 1
        command = [*one.enter_command, sys.executable, "-c", serve, one.address]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe) as server:
            assert server.stdout is not None
            server.stdout.readline()
            up, down = link_bytes(server.pid)
            dial = f"import socket; socket.create_connection(({one.address!r}, 7001), 10)"
            subprocess.run(
                [*other.enter_command, sys.executable, "-c", dial], check=True, timeout=30
            )
            server.stdout.readline()
            assert link_bytes(server.pid)[0] > up
            assert link_bytes(server.pid)[1] > down
            server.communicate(timeout=30)
        with pytest.raises(NetworkError, match="is in no namespace"):
            link_bytes(server.pid)
    assert not runs_of(os.getpid())


@pytest.mark.netns
@needs_netns
def test_an_exception_in_the_block_removes_namespaces_and_processes() -> None:
    with pytest.raises(ZeroDivisionError), shaped_namespaces([LinkRates()]) as (node,):
        command = [*node.enter_command, sys.executable, "-c", "input()"]
        child = subprocess.Popen(command, stdin=subprocess.PIPE)
        raise ZeroDivisionError
    assert child.wait(30) != 0
    assert child.stdin is not None
    child.stdin.close()
    assert not runs_of(os.getpid())


@pytest.mark.netns
@needs_netns
def test_namespaces_of_a_killed_process_are_removed() -> None:
    program = textwrap.dedent(
        """
        import os, signal
        from benchmarks.harness.link_namespaces import LinkRates, shaped_namespaces
        with shaped_namespaces([LinkRates()]):
            print(os.getpid(), flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        """
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert runs_of(int(done.stdout))
    with shaped_namespaces([LinkRates()]):
        remove_stale()  # keeps those of living processes
        assert runs_of(os.getpid())
        assert not runs_of(int(done.stdout))


def test_without_iproute2_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.which", lambda tool: None)
    with (
        pytest.raises(NetworkError, match=r"need ip and tc .*: install iproute2"),
        shaped_namespaces([LinkRates()]),
    ):
        pass
