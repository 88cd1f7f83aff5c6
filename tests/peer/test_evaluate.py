"""Errors in the user's ``evaluate``."""

import threading
from collections.abc import Iterator, Mapping

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, Peer, PeerConfig, RoundReport
from p2pfl_torrent.core.user_events import PeerEvent, RoundFinished
from p2pfl_torrent.learning.state import Module


def config(bootstrap: list[str]) -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {"client_num": 2, "total_round_num": 1, "join_timeout": 60.0},
            "network": {"bootstrap": bootstrap},
        }
    )


class FailsAfterTheMerge:
    """Returns scores the first time, and raises an error the second time."""

    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, model: Module) -> Mapping[str, float]:
        self.calls += 1
        if self.calls == 2:
            raise ZeroDivisionError("the user's own")
        return {"loss": 3.0, "accuracy": 0.5}


def finished(events: Iterator[PeerEvent]) -> list[RoundReport]:
    return [event.report for event in events if isinstance(event, RoundFinished)]


def assert_round_is_reported(reports: list[RoundReport]) -> None:
    [report] = reports
    assert (report.round, report.closed_by) == (1, "complete")
    assert (report.loss_before, report.loss_after) == (3.0, None)


async def test_the_round_is_reported_although_evaluate_failed() -> None:
    first = AsyncPeer(config([]), nn.Linear(4, 2), evaluate=FailsAfterTheMerge())
    events = first.events()

    async def fail() -> None:
        async with first:
            with pytest.raises(ZeroDivisionError):
                await first.exchange(num_samples=1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail)
        while not first.addrs:
            await trio.lowlevel.checkpoint()
        async with AsyncPeer(config([first.addrs[0]]), nn.Linear(4, 2)) as second:
            await second.exchange(num_samples=1)
    assert_round_is_reported(finished(events))


@pytest.mark.thorough
def test_a_blocking_peer_reports_it_too() -> None:
    addresses: list[str] = []
    is_listening = threading.Event()

    def set_address(address: str) -> None:
        addresses.append(address)
        is_listening.set()

    first = Peer(config([]), nn.Linear(4, 2), evaluate=FailsAfterTheMerge(), on_address=set_address)
    events = first.events()

    def second() -> None:
        assert is_listening.wait(60.0)
        with Peer(config(addresses[:1]), nn.Linear(4, 2)) as peer:
            peer.exchange(num_samples=1)

    thread = threading.Thread(target=second)
    thread.start()
    with first, pytest.raises(ZeroDivisionError):
        first.exchange(num_samples=1)
    thread.join()
    assert_round_is_reported(finished(events))
