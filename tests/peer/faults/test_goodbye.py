"""A peer that leaves early announces it, so that others do not consider it dead."""

from collections.abc import Awaitable, Callable

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, Peer, PeerConfig
from p2pfl_torrent.core.user_events import MemberChanged
from tests.peer.swarms import Member, config, until


async def leave_by_an_error(joiner: PeerConfig) -> None:
    with pytest.raises(ZeroDivisionError):
        async with AsyncPeer(joiner, model()):
            raise ZeroDivisionError


async def leave_by_cancellation(joiner: PeerConfig) -> None:
    with trio.CancelScope() as scope:
        async with AsyncPeer(joiner, model()):
            scope.cancel()
            await trio.sleep_forever()


async def leave_by_sys_exit(joiner: PeerConfig) -> None:
    def program() -> None:
        with pytest.raises(SystemExit), Peer(joiner, model()):
            raise SystemExit

    await trio.to_thread.run_sync(program)


def model() -> nn.Module:
    return Member(config(2, [], "", {}), 2).model


@pytest.mark.parametrize(
    "leave",
    [
        leave_by_an_error,
        leave_by_cancellation,
        pytest.param(leave_by_sys_exit, marks=pytest.mark.real_time),
    ],
)
async def test_other_members_see_that_it_left(
    leave: Callable[[PeerConfig], Awaitable[None]],
) -> None:
    def changes() -> list[str]:
        return [event.change for event in founder.events_of(MemberChanged)]

    async def wait(member: Member, round: int) -> None:
        await trio.sleep_forever()

    founder = Member(config(2, [], "", {}), 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(founder.take_part, wait)
        await until(lambda: bool(founder.peer.addrs))
        await leave(config(2, list(founder.peer.addrs), "", {}))
        await until(lambda: changes()[-1:] in (["left"], ["dead"]))
        nursery.cancel_scope.cancel()
    assert changes() == ["joined", "left"]


@pytest.mark.thorough
async def test_the_report_names_the_member_that_left() -> None:
    async def wait_until_it_left(member: Member, round: int) -> None:
        await until(lambda: "left" in {event.change for event in member.events_of(MemberChanged)})

    first = Member(config(3, [], "", {"federate": {"total_round_num": 1}}), 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.take_part, wait_until_it_left)
        await until(lambda: bool(first.peer.addrs))
        joiner = config(3, list(first.peer.addrs), "", {"federate": {"total_round_num": 1}})
        second = Member(joiner, 2)
        nursery.start_soon(second.take_part, wait_until_it_left)
        third = Member(joiner, 3)
        with pytest.raises(ZeroDivisionError):
            async with third.peer:
                raise ZeroDivisionError
    for report in (first.reports[0], second.reports[0]):
        assert {own.owner: (own.status, own.weight) for own in report.owners} == {
            first.id: ("complete", 10.0),
            second.id: ("complete", 20.0),
            third.id: ("left", 0.0),
        }
        assert (set(report.counted), report.expected) == ({first.id, second.id}, 3)
        assert not report.alone
