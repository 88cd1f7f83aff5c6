"""A peer is suspended while the others finish several rounds, long before its own deadline.

Here h is suspended and declared dead. It continues in round 2, when the others wait for it in round
6.
"""

import pytest

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import Request
from tests.core.swarm_world import MODEL, World, terms

LONG = terms(train_timeout=3600.0, exchange_timeout=600.0)
QUICK = 15.0  # seconds: some messages, and one time-out of a manifest


def frozen(
    *,
    published: bool,
    gossip: bool = True,
    names: str = "abch",
    reached: int = 6,
    model: ModelSpec = MODEL,
) -> World:
    """h has returned and is connected again. The others wait for it in the round they reached."""
    others = names.replace("h", "")
    world = World(names, terms=LONG, gossip=gossip, model=model, block_size=4096)
    world.play(1)
    world.begin(2)
    if published:
        world.publish("h", 2)
        world.run(1.0)
    freeze(world, others)
    for name in others:
        world.publish(name, 2)
    world.run_until(lambda: all(2 in world[name].closed for name in others))
    for round in range(3, reached):
        world.play(round, others)
    world.begin(reached, others)
    world.members(names)  # it rejoins before its streams open
    for name in others:
        world.publish(name, reached)
    world.run(1.0)
    thaw(world, others)
    return world


def freeze(world: World, others: str) -> None:
    world.kill("h")
    world.members(others, dead="h")


def thaw(world: World, others: str) -> None:
    world["h"].killed = False
    world["h"].tick_at = -1.0
    for name in others:
        world.link("h", name)
    world.members(f"{others}h")


def catch_up(world: World, names: str) -> None:
    """Let h take over the start weights of round 6. All peers then complete that round."""
    world.begin(6, "h", caught_up=True)
    world.publish("h", 6)
    world.run_until(lambda: all(6 in world[name].closed for name in names), QUICK)
    assert {world[name].closed[6].closed_by for name in names} == {"complete"}
    assert len({world[name].counts(6) for name in names}) == 1


@pytest.mark.parametrize("gossip", [True, False])
def test_a_peer_left_behind_misses_its_round_as_soon_as_it_has_trained(gossip: bool) -> None:
    world = frozen(published=False, gossip=gossip)
    world.run(1.0)
    world.publish("h", 2)
    world.run_until(lambda: world["h"].missed == [2], QUICK)
    catch_up(world, "abch")


@pytest.mark.parametrize("gossip", [True, False])
def test_a_peer_left_behind_misses_its_round_during_the_exchange(gossip: bool) -> None:
    world = frozen(published=True, gossip=gossip)
    world.run_until(lambda: world["h"].missed == [2], QUICK)
    catch_up(world, "abch")


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("published", [False, True])
@pytest.mark.parametrize("gossip", [True, False])
def test_updates_that_the_new_weights_contain_are_not_downloaded(
    published: bool, gossip: bool
) -> None:
    """The others still announce all updates since its round."""
    large = ModelSpec((TensorSpec("a", "F32", (1000, 100)),))
    world = frozen(published=published, gossip=gossip, reached=4, model=large)
    before = world["h"].payload_bytes
    world.run(30.0)
    if not published:
        world.publish("h", 2)
    world.run_until(lambda: world["h"].missed == [2], QUICK)
    world.run(30.0)
    assert world["h"].payload_bytes - before < large.nbytes  # of six updates
    world.begin(4, "h", caught_up=True)
    world.publish("h", 4)
    world.run_until(lambda: all(4 in world[name].closed for name in "abch"), QUICK)
    assert {world[name].closed[4].closed_by for name in "abch"} == {"complete"}


def test_no_block_is_requested_while_weights_are_downloaded() -> None:
    world = World("ab")
    world.begin(1)
    world.feed("a", ev.FetchingState(True))
    world.publish("b")
    world.run(1.0)
    assert not asked_by_a(world)
    world.feed("a", ev.FetchingState(False))
    assert asked_by_a(world)


def asked_by_a(world: World) -> list[Request]:
    messages = [effect.message for effect in world["a"].sent(ev.ToHolder)]
    return [message for message in messages if isinstance(message, Request)]


def test_one_of_two_peers_can_be_left_behind() -> None:
    world = World("ah", terms=LONG)
    world.play(1)
    world.begin(2)
    freeze(world, "a")
    for round in (2, 3, 4):
        world.begin(round, "a")
        world.publish("a", round)
    world.run(1.0)
    thaw(world, "a")
    world.publish("h", 2)
    world.run_until(lambda: world["h"].missed == [2], QUICK)


def test_a_single_member_far_ahead_leaves_nobody_behind() -> None:
    world = World("abch", terms=LONG)
    world.begin(1)
    for name in "ah":
        world.publish(name)
    for round in (3, 50, 1000):
        ahead = world.update("c", round)
        world.feed("h", ev.ManifestGossip(PeerId("c"), ahead.encode()))
    world.run(1.0)
    assert world["h"].missed == []
    for name in "bc":
        world.publish(name)
    world.run_until(lambda: all(1 in world[name].closed for name in "abch"), QUICK)


def test_members_in_the_next_round_leave_nobody_behind() -> None:
    world = World("abch", terms=LONG)
    world.begin(1)
    for name in "abc":
        world.feed("h", ev.ManifestGossip(PeerId(name), world.update(name, 2).encode()))
    world.publish("h")
    world.run(1.0)
    assert world["h"].missed == []


def test_a_manifest_that_was_delivered_too_early_is_requested_in_its_round() -> None:
    world = World("ah", terms=LONG, gossip=False)
    world.play(1)
    world.begin(2)
    world.run(1.0)  # its standing request arrives
    world.begin(5, "a")
    world.publish("a", 5)
    world.run(1.0)
    assert world["h"].machine.registry.find(PeerId("a"), 5) is None
    world.begin(5, "h")
    world.run(1.0)
    assert world["h"].machine.registry.find(PeerId("a"), 5) is not None
