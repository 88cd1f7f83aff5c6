"""From which round on the others wait for a peer that was declared dead and has caught up."""

import pytest

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.aggregation import staleness_factor
from p2pfl_torrent.core.peers import PeerId
from tests.core.swarm_world import TERMS, World

C = 3  # the round it has caught up with


def returned(waited_from: int) -> World:
    """h has missed round 2, and begins round 3 after a, b and c."""
    world = World("abch")
    world.play(1)
    world.members("abc", dead="h")
    world.play(2, "abc")
    world.begin(C, "abc")
    world.run(10.0)
    world.begin(C, "h", caught_up=True)
    live = {PeerId(name): 1 for name in "abc"} | {PeerId("h"): waited_from}
    for name in "abch":
        world.feed(name, ev.RosterUpdated(live, frozenset()))
    return world


def close(world: World, names: str, round: int) -> None:
    world.run_until(lambda: all(round in world[name].closed for name in names))


def counted(world: World, name: str, round: int) -> list[tuple[str, int, float]]:
    return [(owner, of, weight) for owner, of, weight, _, _ in world[name].counts(round)]


def test_nobody_waits_for_it_in_the_round_that_it_begins_late() -> None:
    world = returned(waited_from=C + 1)
    for name in "abc":
        world.publish(name, C)
    close(world, "abc", C)
    assert world.now - 10.0 < 1.0
    assert {world[name].closed[C].closed_by for name in "abc"} == {"complete"}


def test_if_expected_in_that_round_it_would_delay_all_until_the_deadline() -> None:
    world = returned(waited_from=C)
    for name in "abc":
        world.publish(name, C)
    close(world, "abc", C)
    assert world.now - 10.0 >= TERMS.exchange_timeout
    assert {world[name].closed[C].closed_by for name in "abc"} == {"deadline"}


def test_its_update_is_merged_if_it_arrives_in_time() -> None:
    world = returned(waited_from=C + 1)
    world.publish("h", C)
    world.run(1.0)
    for name in "abc":
        world.publish(name, C)
    close(world, "abch", C)
    assert {counted(world, name, C)[-1] for name in "abch"} == {("h", C, 10.0)}


def test_a_late_update_is_merged_in_the_next_round_which_waits_for_the_peer() -> None:
    world = returned(waited_from=C + 1)
    for name in "abc":
        world.publish(name, C)
    close(world, "abc", C)
    world.begin(C + 1, "abc")
    for name in "abc":
        world.publish(name, C + 1)
    world.run(5.0)
    world.publish("h", C)  # its deadline has not passed here
    close(world, "h", C)
    world.begin(C + 1, "h")
    world.run(5.0)
    assert not any(C + 1 in world[name].closed for name in "abc")
    world.publish("h", C + 1)
    close(world, "abch", C + 1)
    for name in "abc":
        assert world[name].closed[C + 1].closed_by == "complete"
        assert ("h", C, 10.0 * staleness_factor(1)) in counted(world, name, C + 1)
        assert ("h", C + 1, 10.0) in counted(world, name, C + 1)


@pytest.mark.parametrize("has_update", [True, False])
def test_a_record_for_a_later_round_may_overtake_the_manifest(has_update: bool) -> None:
    world = World("abh")
    world.begin(1)
    for name in "ab":
        world.publish(name)
    world.run(2.0)
    live = {PeerId("a"): 1, PeerId("b"): 1, PeerId("h"): 3}
    world.feed("a", ev.RosterUpdated(live, frozenset()))
    if has_update:
        world.publish("h")
    close(world, "a", 1)
    assert len(counted(world, "a", 1)) == 2 + has_update
    assert world.now < 3.0
