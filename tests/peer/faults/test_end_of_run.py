"""After the last round, all members end with the same model."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import trio
from msgspec.structs import replace

from p2pfl_torrent import AsyncPeer, P2PFLWarning, PeerStoppedError, RoundFinished, RoundReport
from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.lifecycle import lifecycle
from p2pfl_torrent.core.lifecycle.gathering import members_needed
from tests.peer.faults.test_start_again import ROUNDS, Site, run_first_rounds, until_joined
from tests.peer.swarms import TEST_TIMEOUT, Member, all_done, config, swarm, until

LAST = 2


def have_one_model(members: Sequence[Member]) -> bool:
    """Whether the users' models are identical."""
    first, *others = (member.model.state_dict() for member in members)
    return all(torch.equal(first[name], other[name]) for other in others for name in first)


def end_differently(member: Member) -> None:
    """Let a member merge fewer updates in the last round, as after a deadline."""
    exchange = member.peer.exchange

    async def exchange_less(num_samples: int) -> RoundReport:
        rounds = member.swarm_member.member_rounds.runner
        if rounds.round == LAST:
            merger: Any = rounds.merger
            merge = merger.merge

            async def merge_less(close: CloseRound, *start: Any) -> Any:
                return await merge(replace(close, contributions=close.contributions[:1]), *start)

            merger.merge = merge_less
        return await exchange(num_samples)

    member.peer.exchange = exchange_less  # type: ignore[assignment, method-assign]


@pytest.mark.thorough
async def test_a_peer_late_for_the_last_round_gets_the_final_model(skipping_clock) -> None:
    async def before_exchange(member: Member, round: int) -> None:
        if member is members[0] and round == LAST:
            await all_done(members[1:])

    torrent = {"timeout": 2.0, "linger": 0.1}
    async with swarm(3, before_exchange=before_exchange, bittorrent=torrent) as members:
        await all_done(members)
    assert [len(member.reports) for member in members] == [LAST] * 3
    assert have_one_model(members)


@pytest.mark.thorough
async def test_members_with_different_final_models_adopt_the_most_common_one(
    skipping_clock,
) -> None:
    async with swarm(3) as members:
        end_differently(members[0])
        await all_done(members)
    assert have_one_model(members)
    assert (
        members[0].events_of(RoundFinished)[-1].report.model_hash
        == members[1].reports[-1].model_hash
    )


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:This site took the others' final model")
@pytest.mark.parametrize("can_score", [True, False])
async def test_an_adopted_model_is_reported_with_its_own_scores_or_none(
    skipping_clock, can_score: bool
) -> None:
    def evaluate(model: torch.nn.Module) -> dict[str, float]:
        if len(members[0].reports) == LAST and not can_score:
            raise ValueError("the test data is closed")
        return {"loss": sum(each.sum().item() for each in model.parameters())}

    async with swarm(3) as members:
        members[0].peer._model._evaluate = evaluate
        end_differently(members[0])
        await all_done(members)
    *_, discarded, adopted = (event.report for event in members[0].events_of(RoundFinished))
    assert adopted.scores("after") == (evaluate(members[1].model) if can_score else {})
    assert adopted.scores("after") != discarded.scores("after")
    assert have_one_model(members)


@pytest.mark.thorough
async def test_a_peer_that_joins_after_the_last_round_scores_the_final_model(skipping_clock):
    def evaluate(model):
        return {"loss": sum(each.sum().item() for each in model.parameters())}

    async with swarm(2) as members:
        first = members[0]
        has_joined = trio.Event()

        async def before_leaving():
            await has_joined.wait()
            await finish()

        await until(lambda: first.node.has_member)
        finish = first.swarm_member.departure.finish
        first.swarm_member.departure.finish = before_leaving
        await until(lambda: len(first.reports) == LAST)
        late = Member(config(2, list(first.peer.addrs), "", {}), 3)
        late.peer._model._evaluate = evaluate
        async with late.peer as peer:
            has_joined.set()
            with pytest.warns(P2PFLWarning, match="The other sites have finished the run"):
                assert [round async for round in peer.rounds()] == []
    [event] = late.events_of(RoundFinished)
    assert (event.report.round, event.report.model_hash) == (LAST, first.reports[-1].model_hash)
    assert event.report.scores("after") == evaluate(first.model)


@pytest.mark.thorough
async def test_members_adopt_a_final_model_without_waiting_for_a_slow_one(skipping_clock) -> None:
    others_have_left = trio.Event()

    async def before_exchange(member: Member, round: int) -> None:
        if member.number == 4 and round == LAST:
            await others_have_left.wait()

    torrent = {"timeout": 1.0, "linger": 2.0}
    async with swarm(4, before_exchange=before_exchange, bittorrent=torrent) as members:
        *others, last = members
        end_differently(others[0])
        await all_done(others)
        others_have_left.set()
        await all_done([last])
    assert have_one_model(others)


@pytest.mark.thorough
async def test_a_peer_without_samples_receives_the_aggregate(skipping_clock) -> None:
    async def before_exchange(member: Member, round: int) -> None:
        if member is members[0]:
            member.num_samples = 0

    async with swarm(3, before_exchange=before_exchange) as members:
        await all_done(members)
    others = members[1:]
    for round in range(LAST):
        assert len({member.reports[round].model_hash for member in members}) == 1
        for member in members:
            counted = {owner.owner for owner in member.reports[round].owners if owner.weight}
            assert counted == {other.id for other in others}
            assert member.reports[round].expected == 3
            assert not member.reports[round].alone
    assert have_one_model(members)


@pytest.mark.thorough
async def test_a_restarted_finished_peer_serves_the_final_model(
    skipping_clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = sites = [Site(tmp_path, number) for number in (1, 2)]
    await run_first_rounds(sites, until=ROUNDS - 1)
    with trio.fail_after(TEST_TIMEOUT):
        with monkeypatch.context() as patch:  # the second site finishes the run alone
            patch.setattr(lifecycle, members_needed.__name__, lambda terms, recent: 1)
            with (
                pytest.warns(UserWarning, match="that of 1 of 2 members"),
                pytest.raises(PeerStoppedError, match="The last round has no average"),
            ):
                await second.take_part(second.peer([first.address], 2, wait_timeout=0.0))
        async with trio.open_nursery() as nursery:
            late = first.peer([second.address], 2)
            nursery.start_soon(first.take_part, late)
            await until_joined(late)
            again = second.peer([first.address], 2)
            with (
                pytest.warns(UserWarning, match="The other sites have finished the run"),
                pytest.warns(UserWarning, match=f"All {ROUNDS} rounds of .* stays for up to"),
            ):
                await second.take_part(again)
    assert (
        first.reports[-1].round == ROUNDS - 1
    )  # it did not train the round that the other had finished
    assert (
        late._runner.member.member_rounds.runner.base_hash
        == again._runner.member.member_rounds.runner.base_hash
    )


@pytest.mark.slow
async def test_a_peer_that_trained_past_the_end_gets_the_final_model(
    skipping_clock, tmp_path: Path
) -> None:
    """Only one of the others starts again, which would be too few for an exchange."""
    slow, *others = sites = [Site(tmp_path, number) for number in (1, 2, 3, 4)]
    trained = trio.Event()

    def peer(site: Site) -> AsyncPeer:
        addresses = [other.address for other in sites if other is not site]
        torrent = {"timeout": 2.0, "linger": 0.1}
        return site.peer(addresses, 4, torrent, total_round_num=2, min_members=3)

    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.take_part, peer(slow), 2, trained)
            async with trio.open_nursery() as finishing:
                for site in others:
                    finishing.start_soon(site.take_part, peer(site))
            async with peer(others[0]):
                trained.set()
                await until(lambda: any(report.next_round == 3 for report in slow.reports))
    assert slow.reports[-1].late
    assert slow.reports[-1].model_hash in {site.reports[-1].model_hash for site in others}


@pytest.mark.thorough
async def test_a_finished_run_can_be_extended(skipping_clock, tmp_path: Path) -> None:
    sites = [Site(tmp_path, number) for number in (1, 2)]
    await run_first_rounds(sites)
    for total in (ROUNDS, ROUNDS + 2):
        with trio.fail_after(TEST_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for site in sites:
                    others = [other.address for other in sites if other is not site]
                    peer = site.peer(others, 2, total_round_num=total)
                    nursery.start_soon(site.take_part, peer, total)
    for site in sites:
        assert [report.round for report in site.reports] == [1, 2, 3, 4, 5, 6]
        assert {report.members for report in site.reports} == {2}


@pytest.mark.slow
async def test_members_that_finish_the_run_among_themselves_are_warned(
    skipping_clock, tmp_path: Path
) -> None:
    """They cannot know whether the other half has finished it before, or will do so later."""
    sites = [Site(tmp_path, number) for number in (1, 2, 3, 4)]
    await run_first_rounds(sites, until=ROUNDS - 1)
    addresses = [site.address for site in sites]

    async def finish() -> None:
        async with trio.open_nursery() as nursery:
            for site in sites[:2]:
                peer = site.peer(addresses, 4, join_timeout=1.0, absence_timeout=0)
                nursery.start_soon(site.take_part, peer)

    with trio.fail_after(TEST_TIMEOUT), pytest.warns(P2PFLWarning) as caught:
        await finish()
    assert sum("that of 2 of 4 members" in str(each.message) for each in caught) == 2
