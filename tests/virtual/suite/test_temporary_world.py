"""What the async tests of peers rely on when they run on virtual time."""

import os
import socket
import subprocess
import sys
import time
from functools import partial

import pytest
import trio
from torch import nn

from p2pfl_torrent import Peer
from tests.peer.sites import Sites
from tests.seeded_keys import seed_keys
from tests.virtual.temporary_world import TemporaryWorld
from tests.virtual.timeline import LONGEST_HOLD

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, tests use real time")


def test_a_seed_repeats_its_run(tmp_path):
    def trace_of(seed, folder):
        seed_keys("the same")
        world = TemporaryWorld(seed)
        world.run(lambda: Sites(tmp_path / folder, 2).run(nn.Linear(4, 2)))
        return world.network.trace.digest()

    assert trace_of("one", "first") == trace_of("one", "second") != trace_of("other", "third")


@pytest.mark.parametrize("held_share", [0, 0.1])
def test_only_a_hold_lets_a_task_be_overtaken_by_a_later_one(held_share):
    delays = []

    async def sleep_often():
        for _ in range(300):
            due = trio.current_time() + 1
            await trio.sleep(1)
            delays.append(trio.current_time() - due)

    world = TemporaryWorld("holds")
    world.timeline.held_share = held_share
    world.run(sleep_often)
    assert (max(delays) > LONGEST_HOLD / 2) == bool(held_share)
    assert sum(delay > 0.001 for delay in delays) <= 2 * held_share * len(delays)


def test_a_test_that_hangs_fails_at_the_limit():
    world = TemporaryWorld("hangs")
    with pytest.raises(pytest.fail.Exception, match="has not ended after 900 s of virtual time"):
        world.run(trio.sleep_forever)


def test_a_blocking_peer_fails_with_advice_instead_of_hanging():
    peer = Peer({"bittorrent.enable": False}, nn.Linear(4, 2))
    with pytest.raises(pytest.fail.Exception, match="needs the mark real_time"):
        TemporaryWorld("blocks").run(partial(trio.to_thread.run_sync, peer.__enter__))


def test_the_real_world_is_back_after_a_failure():
    async def fail():
        await trio.sleep(100)
        raise LookupError

    async def use_thread_and_socket():
        with await trio.to_thread.run_sync(socket.create_server, ("127.0.0.1", 0)) as server:
            async with await trio.open_tcp_stream(*server.getsockname()):
                return type(server)

    before = time.time, time.monotonic, os.urandom, trio.sleep
    with pytest.raises(LookupError):
        TemporaryWorld("fails").run(fail)
    assert (time.time, time.monotonic, os.urandom, trio.sleep) == before
    assert trio.run(use_thread_and_socket) is socket.socket


def test_programs_that_a_test_starts_have_hashes_of_their_own():
    command = [sys.executable, "-S", "-c", "print(hash('peer'))"]
    assert int(subprocess.check_output(command)) != hash("peer")
