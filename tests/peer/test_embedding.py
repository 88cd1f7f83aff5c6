"""What an application that embeds a peer sees of the other sites."""

import re
from dataclasses import fields
from typing import get_args

import pytest

from p2pfl_torrent import MemberChanged, PeerEvent, WarningIssued
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.runlog.log_format import decode_event
from scripts.event_reference import EXAMPLES
from tests.peer.swarms import Member, all_done, identities, swarm

ALL_NAMES = ("north", "south", "east")


def named(folder, count):
    return {"sites": dict(zip(ALL_NAMES, identities(folder, count), strict=False))}


def test_the_feed_fills_every_field_for_names():
    feed = EventFeed()
    events = feed.subscribe()
    assert {type(event) for event in EXAMPLES} == set(get_args(PeerEvent))
    for event in EXAMPLES:
        feed.deliver(event)
    for event in events.drain():
        values = {field.name: getattr(event, field.name) for field in fields(event)}
        assert values.get("name", True), event
        if "names" in values and "swarm" not in values:  # Joined has only real names
            groups = (each for each in values.values() if isinstance(each, tuple | dict))
            assert set(event.names) == {peer for group in groups for peer in group}, event


def test_an_event_of_an_earlier_release_has_no_name():
    line = b'{"t":1.0,"event":"MemberChanged","member":"a","change":"dead","witnesses":[]}'
    assert decode_event(line).event.name == ""


def without_data(numbers, rounds):
    async def before_exchange(member: Member, round: int) -> None:
        member.num_samples = 0 if member.number in numbers and round in rounds else 10

    return before_exchange


@pytest.mark.parametrize("mode", ["auto", "swarm"])
@pytest.mark.parametrize("count", [2, 3])
async def test_a_site_without_data_is_not_printed_as_missing(tmp_path, mode, count):
    sections = {"swarm": named(tmp_path, count), "federate": {"mode": mode, "total_round_num": 5}}
    idle = without_data({2}, {1, 3, 4})
    async with swarm(count, before_exchange=idle, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    for member in members:
        for report in member.reports:
            is_idle = report.round in {1, 3, 4}
            note = " (south had no data)" if is_idle else ""
            assert f"{count - is_idle} of {count} sites{note}  " in str(report)
            assert report.excused == (members[1].id,) * is_idle
            assert (report.lacking, report.arrived) == ((), 1)
        assert not member.events_of(WarningIssued)
        changes = member.events_of(MemberChanged)
        others = {each.id: name for each, name in zip(members, ALL_NAMES, strict=False)}
        assert member.peer.name_of(member.id) == others.pop(member.id)
        assert {event.member: event.name for event in changes} == others


@pytest.mark.parametrize("mode", ["auto", "swarm"])
async def test_a_round_in_which_no_site_has_data_keeps_the_model(tmp_path, mode):
    sections = {"swarm": named(tmp_path, 2), "federate": {"mode": mode, "total_round_num": 4}}
    idle = without_data({1, 2}, {2, 3})
    async with swarm(2, before_exchange=idle, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    for member in members:
        first, *idle_rounds, last = member.reports
        for report in idle_rounds:
            assert report.is_idle
            assert report.model_hash == first.model_hash
            assert re.fullmatch(
                r".*0 of 2 sites \(north and south had no data\)  exchange \S+ s", str(report)
            )
        assert len(last.counted) == 2
