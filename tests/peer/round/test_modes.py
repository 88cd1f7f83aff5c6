"""Real peers in the modes ``neighbour``, ``fragment`` and ``reduce``."""

import numpy as np
import pytest
import torch
import trio

from p2pfl_torrent.core.lifecycle import hand_in
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ChunkReceived, EdgeChanged, RoundStarted
from p2pfl_torrent.store import Store
from tests.peer.round.test_straggler import Straggler
from tests.peer.swarms import Member, all_done, swarm

Flat = np.ndarray[tuple[int, ...], np.dtype[np.float64]]


def flat(member: Member) -> Flat:
    """All of a member's weights as one vector."""
    weights = [weight.detach().flatten() for weight in member.model.parameters()]
    return torch.cat(weights).numpy().astype(np.float64)


@pytest.mark.thorough
async def test_peers_on_a_ring_merge_only_their_neighbours_updates() -> None:
    trained: dict[tuple[int, int], Flat] = {}

    async def record_weights(member: Member, round: int) -> None:
        trained[member.number, round] = flat(member)

    async with swarm(
        5,
        before_exchange=record_weights,
        federate={"mode": "neighbour"},
        topology={"type": "ring"},
    ) as members:
        await all_done(members)
        numbers = {member.id: member.number for member in members}
        for member in members:
            neighbours = {owner.owner for owner in member.reports[-1].owners} - {member.id}
            assert len(neighbours) == 2
            assert {event.owner for event in member.events_of(ChunkReceived)} == neighbours
            expected = sum(trained[numbers[PeerId(o)], 2] for o in (*neighbours, member.id)) / 3
            np.testing.assert_allclose(flat(member), expected, rtol=1e-5, atol=1e-6)
            assert {report.closed_by for report in member.reports} == {"complete"}
            assert {report.completeness for report in member.reports} == {1.0}
            assert {report.agreement for report in member.reports} == {None}
            statuses = {owner.status for report in member.reports for owner in report.owners}
            assert statuses == {"complete"}


@pytest.mark.thorough
async def test_fragments_transfer_the_configured_share() -> None:
    async with swarm(
        4,
        federate={"mode": "fragment", "fragment_share": 0.5, "total_round_num": 3},
        topology={"type": "full"},
    ) as members:
        await all_done(members)
    received = [len(member.events_of(ChunkReceived)) for member in members]
    chunks = members[0].reports[0].owners[0].total
    assert 0.3 < sum(received) / (4 * 3 * 3 * chunks) < 0.7
    assert {report.completeness for member in members for report in member.reports} == {1.0}
    assert len({member.reports[-1].model_hash for member in members}) == 4


@pytest.mark.thorough
async def test_reduce_gives_all_the_average_for_two_models_of_traffic() -> None:
    trained: dict[int, Flat] = {}

    async def record_weights(member: Member, round: int) -> None:
        trained[member.number] = flat(member)

    async with swarm(
        5,
        before_exchange=record_weights,
        federate={"mode": "reduce"},
        topology={"type": "full"},
    ) as members:
        await all_done(members)
    samples = {member.number: member.num_samples for member in members}
    weighted = [trained[k] * samples[k] for k in samples]
    expected = np.sum(weighted, axis=0) / sum(samples.values())
    size = 4 * len(expected)
    for member in members:
        np.testing.assert_allclose(flat(member), expected, rtol=1e-5, atol=1e-6)
        assert [report.round for report in member.reports] == [1, 2]
        assert {report.closed_by for report in member.reports} == {"complete"}
        assert all(size < report.bytes_payload < 2.1 * size for report in member.reports)
        started = [event.round for event in member.events_of(RoundStarted)]
        assert started == [1, 2]
    assert len({member.reports[-1].model_hash for member in members}) == 1


@pytest.mark.thorough
async def test_groups_give_all_the_average_and_each_peer_reports_its_own_group() -> None:
    trained: dict[int, Flat] = {}

    async def record_weights(member: Member, round: int) -> None:
        trained[member.number] = flat(member)

    async with swarm(
        6,
        before_exchange=record_weights,
        federate={"mode": "reduce"},
        topology={"type": "groups", "group_size": 2},
    ) as members:
        await all_done(members)
    weights = [member.num_samples for member in members]
    expected = np.average([trained[member.number] for member in members], 0, weights)
    for member in members:
        np.testing.assert_allclose(flat(member), expected, rtol=1e-5, atol=1e-6)
        report = member.reports[-1]
        group = {other.id for other in members if other.reports[-1].group == report.group}
        assert report.group is not None
        assert (set(report.counted), report.expected) == (group, len(group))
        assert (report.closed_by, report.alone) == ("complete", False)
    assert len({member.reports[-1].model_hash for member in members}) == 1


@pytest.mark.thorough
async def test_other_tasks_do_not_delay_an_update_once_for_each_chunk(monkeypatch) -> None:
    steps: list[int] = []  # of the event loop, at each chunk that its owner stores
    counter, complete_chunk = StepCounter(), Store.complete_chunk

    def record(store, update, chunk, source):
        steps.append(counter.steps)
        complete_chunk(store, update, chunk, source)

    monkeypatch.setattr(Store, "complete_chunk", record)
    trio.lowlevel.add_instrument(counter)
    async with swarm(2, federate={"total_round_num": 1}) as members:
        await all_done(members)
    num_chunks = len(members[0].swarm_member.layout.chunks)
    assert num_chunks > 1
    assert len(set(steps[:num_chunks])) == 1


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task) -> None:
        self.steps += 1


@pytest.mark.thorough
async def test_a_chunk_with_too_few_versions_is_not_changed_and_counted() -> None:
    trained: dict[int, list[Flat]] = {}

    async def record_weights(member: Member, round: int) -> None:
        layout, weights = member.swarm_member.layout, dict(member.model.state_dict())
        names = [tensor.name for tensor in layout.spec.tensors]
        trained[member.number] = [
            weights[names[part.tensor]].numpy()[part.start : part.stop].astype(np.float64).copy()
            for chunk in layout.chunks
            for part in chunk.slices
        ]

    async with swarm(
        5,
        before_exchange=record_weights,
        federate={
            "mode": "fragment",
            "fragment_share": 0.5,
            "total_round_num": 1,
            "aggregator": "fedmedian",
        },
        topology={"type": "full"},
    ) as members:
        await all_done(members)
    total = 0
    for member in members:
        [report] = member.reports
        arrived = [1] * report.owners[0].total
        for event in member.events_of(ChunkReceived):
            arrived[event.chunk] += 1
        assert report.untouched == sum(count < 3 for count in arrived)
        total += report.untouched
        layout, weights = member.swarm_member.layout, dict(member.model.state_dict())
        names = [tensor.name for tensor in layout.spec.tensors]
        parts = [(chunk.index, part) for chunk in layout.chunks for part in chunk.slices]
        for (chunk, part), before in zip(parts, trained[member.number], strict=True):
            now = weights[names[part.tensor]].numpy()[part.start : part.stop]
            assert np.array_equal(now, before) == (arrived[chunk] < 3)
    assert 0 < total < 5 * len(arrived)


@pytest.mark.thorough
async def test_neighbours_change_between_rounds() -> None:
    async with swarm(
        6,
        federate={"mode": "neighbour", "total_round_num": 4},
        topology={"type": "ring", "redraw": 1},
    ) as members:
        await all_done(members)
        for member in members:
            neighbours = [
                frozenset(o.owner for o in report.owners) - {member.id} for report in member.reports
            ]
            assert all(len(owners) == 2 for owners in neighbours)
        changed = [
            {frozenset(o.owner for o in report.owners) for report in member.reports}
            for member in members
        ]
        assert any(len(sets) > 1 for sets in changed)
        connected = [
            {e.neighbour for e in member.events_of(EdgeChanged) if e.change == "open"}
            for member in members
        ]
        assert max(len(neighbours) for neighbours in connected) > 2


@pytest.mark.thorough
async def test_with_reduce_a_late_update_becomes_a_part_of_the_next_one(
    skipping_clock, monkeypatch
) -> None:
    monkeypatch.setattr(hand_in, "MAX_FIRST_ROUNDS", 0)  # as after a hang, so it hands nothing in
    starts: dict[int, Flat] = {}
    straggle = Straggler({1: 2}, max_staleness=0).before_exchange

    async def before_exchange(member: Member, round: int) -> None:
        if round == 2:
            starts[member.number] = flat(member) - progress(member, 2)
        await straggle(member, round)

    async with swarm(
        3,
        before_exchange=before_exchange,
        federate={"mode": "reduce"},
        topology={"type": "full"},
        bittorrent={"timeout": 6.0},
    ) as members:
        await all_done(members)
    straggler = members[0]
    assert [report.late for report in straggler.reports] == [True, False]
    np.testing.assert_allclose(starts[2], starts[3], rtol=0, atol=1e-5)
    np.testing.assert_allclose(starts[1], starts[2], rtol=0, atol=1e-5)
    final = flat(straggler)
    changes = [
        progress(straggler, 1) + progress(straggler, 2),
        *(progress(m, 2) for m in members[1:]),
    ]
    mean = np.average(changes, axis=0, weights=[member.num_samples for member in members])
    np.testing.assert_allclose(final, starts[2] + mean, rtol=0, atol=1e-5)
    assert len({member.reports[-1].model_hash for member in members}) == 1


def progress(member: Member, round: int) -> Flat:
    """What the member's training adds to the weights in a round."""
    before = flat(member)
    member._train(round)
    change = flat(member) - before
    torch.nn.utils.vector_to_parameters(torch.tensor(before).float(), member.model.parameters())
    return change
