"""`Peer` inside an application: another thread stops it, and event loops get clear errors."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from queue import SimpleQueue

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, ConfigError, P2PFLWarning, Peer, PeerStoppedError
from p2pfl_torrent.core.user_events import (
    ManifestSeen,
    MemberChanged,
    RoundStarted,
    WaitingForMembers,
)
from tests.peer.swarms import ANY_SECRET, identities
from tests.peer.test_blocking_peer import alone

SECONDS = 60  # for a busy machine; without a stop, the waits last an hour


class Application:
    """Runs peers in worker threads."""

    def __init__(self, folder, stack):
        self._folder = folder
        self._stack = stack
        self.addresses = SimpleQueue()
        self.start = stack.enter_context(ThreadPoolExecutor(4)).submit

    def peer(self, name, *bootstrap):
        config = {
            "federate.client_num": 2,
            "federate.total_round_num": 2,
            "federate.mode": "auto",
            "federate.join_timeout": 3600,
            "federate.absence_timeout": 3600,
            "network.bootstrap": list(bootstrap),
            "storage.state_dir": str(self._folder / name),
        }
        peer = Peer(config, nn.Linear(4, 2), on_address=self.addresses.put)
        self._stack.callback(peer.stop)
        return peer


@pytest.fixture
def application(tmp_path):
    with ExitStack() as stack:
        yield Application(tmp_path, stack)


def train(peer, in_round=lambda round: None):
    reports = []
    with peer:
        for round in peer.rounds():
            in_round(round)
            peer.model.bias.data += 1
            reports.append(peer.exchange(1))
    return reports


def wait_for(events, kind, **fields):
    assert any(
        isinstance(event, kind) and all(getattr(event, name) == fields[name] for name in fields)
        for event in events
    )


def raises_stopped():
    return pytest.raises(PeerStoppedError, match="stopped on request")


def stop(peer, running):
    peer.stop()
    with raises_stopped():
        running.result(SECONDS)


def test_a_peer_that_is_stopped_before_its_block_does_not_wait(application):
    peer = application.peer("a")
    peer.stop()
    with raises_stopped():
        application.start(train, peer).result(SECONDS)
    assert list(peer.events()) == []


def test_a_peer_stops_while_its_bootstrap_node_does_not_answer(application, tmp_path):
    [node] = identities(tmp_path, 1)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}/p2p/{node}"
        peer = application.peer("a", address + ANY_SECRET)
        running = application.start(train, peer)
        with server.accept()[0]:
            stop(peer, running)


@pytest.mark.thorough
def test_a_peer_stops_while_it_waits_for_members_and_resumes(application):
    peer = application.peer("a")
    events = peer.events()
    running = application.start(train, peer)
    wait_for(events, WaitingForMembers)
    stop(peer, running)
    application.addresses.get()

    resumed = application.start(train, application.peer("a"))
    other = train(application.peer("b", application.addresses.get()))
    assert resumed.result(SECONDS)[-1].model_hash == other[-1].model_hash


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:In round 2, .* was stopped")
def test_a_peer_stops_in_an_exchange_and_counts_in_that_round_when_it_resumes(application):
    has_stopped = threading.Event()
    other = application.peer("a")
    events = other.events()
    own_rounds = other.events()  # its round may begin before or after the manifest arrives
    slow = application.start(train, other, lambda round: round == 2 and has_stopped.wait(SECONDS))
    address = application.addresses.get()
    peer = application.peer("b", address)
    running = application.start(train, peer)
    wait_for(events, ManifestSeen, round=2)
    wait_for(own_rounds, RoundStarted, round=2)  # or it might still lack a chunk of round 1
    stop(peer, running)
    wait_for(events, MemberChanged, change="left")
    has_stopped.set()

    [report] = train(application.peer("b", address))
    assert (report.round, len(report.counted)) == (2, 2)
    assert slow.result(SECONDS)[-1].model_hash == report.model_hash


def test_every_call_after_a_stop_raises_but_the_end_of_the_block_does_not(tmp_path):
    with alone(tmp_path) as peer:
        peer.progress(1, 9)
        peer.stop()
        for call in (
            lambda: peer.progress(2, 9),
            lambda: next(peer.rounds()),
            lambda: peer.exchange(1),
            lambda: peer.sum({"n": 1}),
        ):
            with raises_stopped():
                call()
    peer.stop()
    assert [report.round for report in train(alone(tmp_path))] == [1]


def test_an_async_peer_under_asyncio_says_what_to_use():
    with pytest.raises(ConfigError, match=r"with Peer.*asyncio\.to_thread"):
        asyncio.run(AsyncPeer({}, nn.Linear(4, 2)).__aenter__())


@pytest.mark.real_time
async def test_a_blocking_peer_in_a_trio_task_says_what_to_use(tmp_path):
    with ExitStack() as stack:
        with pytest.warns(P2PFLWarning, match="AsyncPeer"):
            peer = stack.enter_context(alone(tmp_path))
        with pytest.raises(ConfigError, match="AsyncPeer"):
            peer.exchange(1)
        assert (await trio.to_thread.run_sync(peer.exchange, 1)).round == 1


def test_a_peer_that_has_not_joined_is_not_due_and_can_be_left():
    peer = Peer({"federate.min_work": 0.5}, nn.Linear(2, 2))
    assert not peer.is_due
    peer.stop()
    with pytest.raises(PeerStoppedError):
        peer.__enter__()
    peer.__exit__(None, None, None)
