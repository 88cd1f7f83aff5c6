"""After Ctrl-C at any moment, a peer stops and its state directory can be used again."""

import itertools
import signal
import sys
import threading
from pathlib import Path

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, Peer, PeerConfig
from p2pfl_torrent.overlay.bounded_swarm import BoundedSwarm
from tests.forked import Program
from tests.overlay.hosts import a_host
from tests.peer.swarms import ANY_SECRET


@pytest.mark.thorough
@pytest.mark.parametrize("moment", ["enter", "training", "exchange", "leave", "error"])
@pytest.mark.parametrize("style", ["blocking", "trio"])
def test_ctrl_c_stops_a_peer_properly(style: str, moment: str, tmp_path: Path) -> None:
    with Program("tests.peer.interrupted", style, moment, tmp_path / "state") as process:
        if moment != "error":
            assert process.stdout.readline() == "now\n"
            process.send_signal(signal.SIGINT)
        out, errors = process.communicate()
    assert out == "released\n", errors
    assert errors.rstrip().endswith("KeyboardInterrupt")
    assert process.returncode == 130


PATIENCE = 120.0  # seconds; only a hang takes as long


def is_interrupted_at(call: int) -> bool:
    """Leave a peer; raise KeyboardInterrupt after the n-th call that takes or frees a lock."""
    calls = itertools.count()

    def interrupt(frame, event, function) -> None:
        if frame.f_globals["__name__"].startswith("trio."):
            return  # Ctrl-C can leave any `with lock` held there (docs/reference/platforms.md)
        names = ("acquire", "release", "__enter__")
        if event == "c_return" and function.__name__ in names and next(calls) == call:
            raise KeyboardInterrupt

    try:
        with Peer(PeerConfig().with_values(bittorrent__enable=False), nn.Linear(4, 2)) as peer:
            events = peer.events()
            sys.setprofile(interrupt)
            events.drain()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.thorough
def test_ctrl_c_just_after_a_lock_was_taken_stops_the_peer() -> None:
    has_ended = threading.Event()

    def interrupt_everywhere() -> None:
        assert is_interrupted_at(0)
        for call in range(1, 4):
            is_interrupted_at(call)
        has_ended.set()

    threading.Thread(target=interrupt_everywhere, daemon=True).start()
    assert has_ended.wait(PATIENCE)


async def test_a_peer_stops_while_one_of_its_dials_succeeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    add_conn, has_dialled = BoundedSwarm.add_conn, trio.Event()

    async def add_after_the_stop(swarm, connection, direction="unknown"):
        if direction == "outbound":
            has_dialled.set()
            with trio.CancelScope(shield=True):
                await swarm.manager.wait_finished()
        return await add_conn(swarm, connection, direction)

    async def join(address: str) -> None:
        async with AsyncPeer(PeerConfig().with_values(network__bootstrap=address), nn.Linear(4, 2)):
            pass

    monkeypatch.setattr(BoundedSwarm, "add_conn", add_after_the_stop)
    async with a_host() as other, trio.open_nursery() as nursery:
        nursery.start_soon(join, other.addrs()[0] + ANY_SECRET)
        await has_dialled.wait()
        nursery.cancel_scope.cancel()
