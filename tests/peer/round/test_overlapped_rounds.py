"""Real peers train each round while the previous one is exchanged."""

from typing import Any

import pytest
import torch
import trio

from p2pfl_torrent.core.user_events import RoundFinished, RoundStarted
from tests.peer import sites
from tests.peer.sites import Site, Sites, nudge
from tests.peer.swarms import Member, all_done, swarm, until

ROUNDS = 4
OVERLAP = {"overlap": True, "total_round_num": ROUNDS}


def weights(member: Member) -> torch.Tensor:
    return torch.cat([tensor.detach().flatten().double() for tensor in member.model.parameters()])


def progress(member: Member, round: int) -> torch.Tensor:
    """What `Member` adds to its weights in a round."""
    generator = torch.Generator().manual_seed(1000 * member.number + round)
    moved = [
        0.1 * torch.randn(weight.shape, generator=generator) for weight in member.model.parameters()
    ]
    return torch.cat([tensor.flatten().double() for tensor in moved])


def assert_same_reports(members: list[Member]) -> None:
    """Check that all members reported every round once, in order and with the same models."""
    reports_of_members = [
        [event.report for event in member.events_of(RoundFinished)] for member in members
    ]
    for reports in reports_of_members:
        assert [report.round for report in reports] == list(range(1, ROUNDS + 1))
    for of_round in zip(*reports_of_members, strict=True):
        assert len({report.model_hash for report in of_round}) == 1
        assert {report.agreement for report in of_round} == {1.0}


@pytest.mark.thorough
async def test_each_call_returns_the_previous_round_and_the_last_call_the_last_one() -> None:
    async with swarm(3, federate=OVERLAP) as members:
        await all_done(members)
    assert_same_reports(members)
    for member in members:
        returned = [(report.round, report.closed_by) for report in member.reports]
        assert returned == [
            (1, "underway"),
            (1, "complete"),
            (2, "complete"),
            (4, "complete"),
        ]
        assert torch.equal(weights(member), weights(members[0]))
        assert member.reports[-1].next_round == ROUNDS + 1


@pytest.mark.thorough
async def test_training_continues_from_the_aggregate_plus_own_progress() -> None:
    start_weights: dict[
        tuple[int, int], torch.Tensor
    ] = {}  # weights before training, by member and round

    async def before_exchange(member: Member, round: int) -> None:
        start_weights[member.number, round] = weights(member) - progress(member, round)

    async with swarm(3, before_exchange=before_exchange, federate=OVERLAP) as members:
        await all_done(members)
    total = sum(member.num_samples for member in members)

    def mean(of: dict[int, torch.Tensor]) -> torch.Tensor:
        return sum(m.num_samples * of[m.number] for m in members) / total  # type: ignore[return-value]

    expected = start_weights[1, 1]  # the common start weights
    own: dict[int, torch.Tensor] = {}
    for round in range(1, ROUNDS + 1):
        for member in members:
            # Round 1 is trained from the common start, round 2 from the peer's own result of round
            # 1. Each later round starts from the aggregate of two rounds before, plus the peer's
            # own progress in the round before.
            start = start_weights[member.number, round]
            assert torch.allclose(start, own.get(member.number, expected), atol=1e-5)
            own[member.number] = expected + progress(member, round)
        expected = mean(own)
    for member in members:
        assert torch.allclose(weights(member), expected, atol=1e-5)


@pytest.mark.thorough
async def test_a_slow_trainer_does_not_delay_the_exchange() -> None:
    """All members close round 1 while the slow one still trains round 2."""
    finished = []

    async def before_exchange(member: Member, round: int) -> None:
        if (member.number, round) == (1, 2):
            await until(lambda: all(has_begun(each, 2) for each in members))
            finished.append(member.events_of(RoundFinished))

    async with swarm(3, before_exchange=before_exchange, federate=OVERLAP) as members:
        await all_done(members)
    assert finished == [[]]  # its model did not contain the aggregate yet
    assert_same_reports(members)


async def test_a_program_can_wait_for_the_common_model_between_rounds(tmp_path) -> None:
    async def program(site: Site) -> None:
        rounds = site.peer._member.member_rounds
        assert await rounds.catch_up_model() is None
        for round in range(1, 4):
            await nudge(site, round)
            site.trained[round] = sites.weights(site.model)
            site.reports[round] = await site.peer.exchange(10)
            if (result := await rounds.catch_up_model()) is not None:
                assert site.reports[round].underway
                site.reports[round] = site.peer._apply_result(result, {}, lambda report: None)
            assert await rounds.catch_up_model() is None
            assert rounds.round == round + 1
            site.after[round] = sites.weights(site.model)

    two = Sites(tmp_path, 2, sites.OVERLAP, {"federate": {"total_round_num": 3}})
    a, b = await two.run(torch.nn.Linear(3, 2), program=program)
    for round in range(1, 4):
        assert (a.reports[round].round, a.reports[round].closed_by) == (round, "complete")
        assert sites.are_equal(a.after[round], b.after[round])
        for name, expected in sites.mean([a.trained[round], b.trained[round]], [1, 1]).items():
            assert torch.allclose(a.after[round][name].double(), expected)


def has_begun(member: Member, round: int) -> bool:
    return any(event.round == round for event in member.events_of(RoundStarted))


@pytest.mark.thorough
async def test_a_site_that_misses_a_deadline_keeps_the_common_model(skipping_clock) -> None:
    async def before_exchange(member: Member, round: int) -> None:
        if (member.number, round) == (
            1,
            2,
        ):  # the others close round 2 without it, and publish round 3
            await until(lambda: all(has_begun(each, 3) for each in members[1:]))

    async with swarm(
        3,
        before_exchange=before_exchange,
        federate={**OVERLAP, "total_round_num": 5},
        bittorrent={"timeout": 3.0},
    ) as members:
        await all_done(members)
    slow, *others = members
    late = [report for report in slow.reports if report.late]
    assert [report.round for report in late] == [2]
    for round in range(5):
        assert len({m.events_of(RoundFinished)[round].report.model_hash for m in members}) == 1
    assert slow.id in others[0].events_of(RoundFinished)[-1].report.counted
    for member in others:
        assert torch.equal(weights(member), weights(slow))


@pytest.mark.thorough
@pytest.mark.parametrize(("round", "waited_for"), [(2, 1), (ROUNDS, ROUNDS)])
async def test_a_cancelled_call_may_be_repeated(round: int, waited_for: int) -> None:
    """The call is cancelled while it waits for the previous round, or for the last one."""
    cancelled: list[int] = []

    async def before_exchange(member: Member, now: int) -> None:
        if member.number == 2 and now == waited_for:
            await until(lambda: bool(cancelled))
        elif member.number == 1 and now == round:
            with trio.CancelScope() as scope:
                member.swarm_member.connection._nursery.start_soon(
                    cancel_while_waiting, member, scope
                )
                await member.peer.exchange(num_samples=member.num_samples)
            assert scope.cancelled_caught
            cancelled.append(now)

    async def cancel_while_waiting(member: Member, scope: trio.CancelScope) -> None:
        rounds = member.swarm_member.member_rounds.runner
        waiting = (True, waited_for, "exchanging")
        await until(lambda: (rounds._is_called, rounds.round, rounds.life.phase) == waiting)
        scope.cancel()

    async with swarm(2, before_exchange=before_exchange, federate=OVERLAP) as members:
        await all_done(members)
    assert cancelled == [round]
    assert_same_reports(members)


@pytest.mark.thorough
async def test_a_failure_in_the_background_is_raised_by_the_next_call() -> None:
    failures = [OSError("no space left")]

    async def before_exchange(member: Member, round: int) -> None:
        if member.number != 1:
            return
        if round == 1:
            fail_once(member, failures)
        if round == 2:
            await until(lambda: not failures)

    async with swarm(2, before_exchange=before_exchange, federate=OVERLAP) as members:
        await all_done(members)
    assert not failures
    assert_same_reports(members)


def fail_once(member: Member, failures: list[OSError]) -> None:
    merger: Any = member.swarm_member.member_rounds.runner.merger
    original = merger.merge

    def average(*args: Any) -> Any:
        if failures:
            raise failures.pop()
        return original(*args)

    merger.merge = average
