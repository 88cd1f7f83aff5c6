"""A peer misses deadlines: rounds close without it, and it counts again when it is back."""

from functools import partial

import pytest
import trio

from p2pfl_torrent import OwnerReport, RoundReport
from p2pfl_torrent.core.lifecycle import hand_in
from p2pfl_torrent.core.model.aggregation import staleness_factor
from p2pfl_torrent.core.peers import PeerId
from tests.peer.swarms import NUM_CHUNKS, Member, all_done, swarm, until

TIMEOUT = 3.0  # seconds, which is longer than anything else takes here


class Straggler:
    """Makes the first member late, and lets the others wait until it has caught up.

    If its late update may still be merged, they also wait until they have received it.

    Args:
        late: a round that the member misses -> the round in which it has caught up.
        max_staleness: number of rounds by which an update may be late and still be merged.
    """

    def __init__(self, late: dict[int, int], max_staleness: int) -> None:
        self._late = late
        self._max_staleness = max_staleness
        self._straggler: Member | None = None
        self._ahead = dict.fromkeys(late.values(), 0)
        self._others_are_ahead = {round: trio.Event() for round in late.values()}

    async def before_exchange(self, member: Member, round: int) -> None:
        if member.number == 1:
            self._straggler = member
            if round in self._late:
                await self._others_are_ahead[self._late[round]].wait()
                await until(partial(is_over, member))  # its clock may be behind the others'
        elif round in self._ahead:
            self._ahead[round] += 1
            if self._ahead[round] == 2:
                self._others_are_ahead[round].set()
            await until(lambda: self._straggler.exchange_driver.machine.round >= round)
            for missed, back in self._late.items():
                if back == round <= missed + self._max_staleness:
                    await until(partial(self._is_here, member, missed))

    def _is_here(self, member: Member, round: int) -> bool:
        known = member.exchange_driver.machine.registry.find(self._straggler.id, round)
        return known is not None and known.is_complete


def is_over(member: Member) -> bool:
    """Whether the deadline of the member's round has passed on its own clock."""
    clock = member.exchange_driver.machine.state.clock
    return clock is not None and clock.is_over(trio.current_time())


def entry_of(report: RoundReport, owner: PeerId, trained_round: int) -> OwnerReport | None:
    """The entry of one update in a report; None if there is none."""
    found = [o for o in report.owners if (o.owner, o.trained_round) == (owner, trained_round)]
    assert len(found) <= 1
    return found[0] if found else None


async def run_rounds(late: dict[int, int], **federate) -> tuple[Member, list[Member]]:
    """Run three peers. The first is late as ``late`` says, and in time in the last round."""
    last = max(late.values())
    async with swarm(
        3,
        before_exchange=Straggler(late, federate.get("max_staleness", 0)).before_exchange,
        federate={"total_round_num": last, **federate},
        bittorrent={"timeout": TIMEOUT},
        storage={"keep_rounds": 1},
    ) as members:
        await all_done(members)
    straggler, *others = members
    for member in members:
        report = member.reports[-1]
        assert (report.round, report.closed_by) == (last, "complete")
        for owner in members:
            fresh = entry_of(report, owner.id, last)
            assert fresh is not None
            assert fresh.status == "complete"
    for other in others:
        for report in other.reports[:-1]:
            assert report.closed_by == "deadline"
            lacking = entry_of(report, straggler.id, report.round)
            assert lacking is not None
            assert (lacking.status, lacking.chunks, lacking.weight) == ("missing", 0, 0.0)
            assert report.completeness == 1.0  # of what was announced
    return straggler, others


@pytest.mark.thorough
@pytest.mark.parametrize("late", [{1: 2}, {1: 3}, {1: 2, 2: 3}, {1: 4}], ids=str)
async def test_a_late_peer_has_only_the_models_of_the_others(
    skipping_clock, monkeypatch, late: dict[int, int]
) -> None:
    monkeypatch.setattr(hand_in, "MAX_FIRST_ROUNDS", 0)  # as after a hang, so it hands nothing in
    straggler, others = await run_rounds(late)
    assert straggler.reports[0].late
    for report in straggler.reports:
        for other in others:
            assert report.model_hash == other.reports[report.next_round - 2].model_hash
    merged = (owner for report in others[0].reports for owner in report.owners if owner.merged)
    assert {owner.status for owner in merged} == {"complete"}


@pytest.mark.thorough
@pytest.mark.parametrize("late", [{1: 2}, {1: 2, 2: 3}], ids=str)
async def test_without_seals_a_late_update_is_merged_with_a_lower_weight(
    skipping_clock, late: dict[int, int]
) -> None:
    straggler, others = await run_rounds(late, mode="independent", max_staleness=2)
    assert straggler.reports[0].model_hash != others[0].reports[0].model_hash
    for other in others:
        for missed, back in late.items():
            counted = [
                entry_of(report, straggler.id, missed) for report in other.reports[back - 1 :]
            ]
            assert counted[0] == OwnerReport(
                owner=straggler.id,
                trained_round=missed,
                num_samples=straggler.num_samples,
                weight=straggler.num_samples * staleness_factor(back - missed),
                chunks=NUM_CHUNKS,
                filled=0,
                total=NUM_CHUNKS,
                status="late",
                critical=1.0,
            )
            assert set(counted[1:]) <= {None}  # only once
