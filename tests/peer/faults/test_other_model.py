"""A site whose model differs from the others' is warned, takes theirs, and stops if that recurs."""

from collections.abc import Collection
from typing import Any

import numpy as np
import pytest
import torch

from p2pfl_torrent import ModelMismatchError, WarningIssued
from tests.peer.swarms import LAYERS, Member, all_done, swarm, until

SETTINGS: dict[str, dict[str, dict[str, Any]]] = {
    "swarm": {},
    "int8-delta": {"chunk": {"compression": "int8", "delta": True}},
    "fedadam": {"federate": {"aggregator": "fedadam"}},
    "auto": {"federate": {"mode": "auto"}},
    "layers": LAYERS,
    "overlap": {**LAYERS, "federate": {"mode": "auto", "overlap": True}},
}
GROUPS = {"topology": {"type": "groups", "group_size": 2}}


def miscompute(member: Member, rounds: Collection[int]) -> None:
    """Make a member's merges of these rounds a little wrong, as another library might."""
    storage = member.swarm_member.member_rounds.runner.context.storage
    write_checkpoint = storage.write_checkpoint

    async def write_wrongly(round, fill):
        def wrongly(write):
            return fill(lambda part, rows: write(part, np.nextafter(rows, np.float32("inf"))))

        return await write_checkpoint(round, wrongly if round in rounds else fill)

    storage.write_checkpoint = write_wrongly


@pytest.fixture(autouse=True)
def errors(monkeypatch: pytest.MonkeyPatch) -> dict[int, str]:
    """The message of each member that has stopped with ``ModelMismatchError``."""
    found, take_part = {}, Member.take_part

    async def until_error(member: Member, before_exchange) -> None:
        try:
            await take_part(member, before_exchange)
        except ModelMismatchError as error:
            found[member.number] = str(error)
            member.done.set()

    monkeypatch.setattr(Member, "take_part", until_error)
    return found


async def run(count, total, settings, faulty, rounds, prepare=lambda member: None) -> list[Member]:
    async def before_exchange(member: Member, round: int) -> None:
        if round == 1 and member.number in faulty:
            miscompute(member, rounds)
            prepare(member)

    federate = {**settings.get("federate", {}), "total_round_num": total, "absence_timeout": 0}
    sections = {**settings, "federate": federate}
    async with swarm(count, before_exchange=before_exchange, **sections) as members:
        await all_done(members)
    return members


def topics(member: Member) -> set[str]:
    return {each.topic for each in member.events_of(WarningIssued) if "other" in each.topic}


def have_one_model(members: list[Member]) -> bool:
    first = members[0].model.state_dict()
    return all(torch.equal(m.model.state_dict()[k], first[k]) for m in members for k in first)


@pytest.mark.thorough
@pytest.mark.parametrize("name", SETTINGS)
async def test_a_site_with_another_result_is_warned_and_takes_the_common_model(name, errors):
    members = await run(3, 3, SETTINGS[name], faulty={2}, rounds={1, 3})
    assert not errors
    assert topics(members[1]) == {"other result", "other final model"}
    assert not any(topics(member) for member in members if member.number != 2)
    assert have_one_model(members)
    second = {r.model_hash for member in members for r in member.reports if r.round == 2}
    assert len(second) == (0 if name == "overlap" else 1)  # with overlap, no call returns it


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["swarm", "layers", "overlap"])
async def test_a_site_that_always_gets_another_result_stops(name, errors):
    members = await run(3, 6, SETTINGS[name], faulty={2}, rounds=range(7))
    assert list(errors) == [2]
    # It downloads the result of each round that it has begun from a wrong model.
    assert "In rounds 1, 3, 5, this peer computed another model" in errors[2]
    assert have_one_model([members[0], members[2]])


@pytest.mark.slow
async def test_a_site_with_another_result_is_warned_in_groups(errors):
    members = await run(4, 3, {**LAYERS, **GROUPS}, faulty={2}, rounds={1})
    assert not errors
    assert [member.number for member in members if "other result" in topics(member)] == [2]
    assert have_one_model(members)


@pytest.mark.slow
async def test_a_whole_group_with_another_result_is_warned():
    faulty = []

    async def before_exchange(member: Member, round: int) -> None:
        if round == 2:
            await until(lambda: all(each.reports for each in members))
            groups = sorted(each.reports[0].group for each in members)
            if member.reports[0].group == min(groups, key=groups.count):
                faulty.append(member)
                miscompute(member, {2})

    sections = {
        "federate": {"mode": "auto", "total_round_num": 3},
        "chunk": {"compression": "none"},
    }
    async with swarm(7, before_exchange=before_exchange, **sections, **GROUPS) as members:
        await all_done(members)
    assert 0 < len(faulty) < len(members)
    assert {member for member in members if "other result" in topics(member)} == set(faulty)
    assert have_one_model(members)


@pytest.mark.parametrize("name", ["swarm", "layers"])
async def test_of_two_sites_one_is_warned_and_neither_can_stop_the_other(name, errors):
    members = await run(2, 11, SETTINGS[name], faulty={2}, rounds=range(12))
    assert not errors
    assert any(topics(member) >= {"other result", "other results"} for member in members)
    assert have_one_model(members)


@pytest.mark.thorough
async def test_a_member_that_insists_on_another_result_harms_nobody(errors):
    def insist(member: Member) -> None:
        member.swarm_member.member_rounds.runner._faults.report = lambda *_, **__: None

    first, _, third = await run(3, 5, LAYERS, faulty={2}, rounds=range(6), prepare=insist)
    assert not errors
    assert not topics(first) | topics(third)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["swarm", "layers"])
async def test_a_user_who_loads_other_weights_gets_no_such_warning(name):
    async def load_zeros(member: Member, round: int) -> None:
        for weight in member.model.parameters() if member.number == 2 else ():
            weight.detach().zero_()

    async with swarm(3, before_exchange=load_zeros, **SETTINGS[name]) as members:
        await all_done(members)
    assert not any(map(topics, members))
