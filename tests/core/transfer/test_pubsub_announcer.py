"""Subscribers learn of new chunks over pubsub, and on their streams if that fails."""

import pytest

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.transfer import pubsub_announcer
from p2pfl_torrent.core.transfer.messages import Availability, Have, decode_availability_gossip
from tests.core.swarm_world import World

RING = ["ab", "bc", "cd", "de", "ea"]


def ring(users="abcde", **about):
    """Return a ring in which some peers announce over pubsub."""
    world = World("abcde", edges=RING, **about)
    for name in users:
        neighbours = {peer for edge in RING if name in edge for peer in edge} - {name}
        world.feed(name, ev.SubscribersChanged(frozenset(neighbours)))
    return world


def told_on_streams(node):
    """Return the fetchers to which a peer has announced chunks that it had not merged."""

    def is_news(message):
        if isinstance(message, Availability):
            return not all(each.counted_in for each in message.updates)
        return isinstance(message, Have)

    return {each.peer for each in node.sent(ev.ToFetcher) if is_news(each.message)}


def is_complete(world, round=1):
    return all(node.closed[round].closed_by == "complete" for node in world.peers)


@pytest.mark.parametrize("rate", [1e6, 1000.0], ids=["fast links", "slow links"])
def test_a_healthy_ring_announces_no_new_chunk_on_its_streams(rate):
    world = ring(rate=rate)
    for round in (1, 2, 3):
        world.play(round)
        assert is_complete(world, round)
    world.run(10.0)
    for node in world.peers:
        assert node.sent(ev.PublishAvailability)
        assert not told_on_streams(node)


def test_peers_that_are_all_connected_bundle_the_updates_that_they_complete():
    names = "abcdefgh"
    world = World(names)
    for name in names:
        world.feed(name, ev.SubscribersChanged(frozenset(names) - {name}))
    world.begin(1)
    for name in names:
        world.publish(name)
        world.run(0.01)
    world.run(10.0)
    assert is_complete(world)
    assert max(len(node.sent(ev.PublishAvailability)) for node in world.peers) <= 3


def test_peers_with_both_ways_share_a_swarm():
    world = ring("ac")
    world.play()
    assert is_complete(world)
    assert [node.name for node in world.peers if node.sent(ev.PublishAvailability)] == ["a", "c"]


def test_a_neighbour_that_has_not_subscribed_gets_its_announcements_on_the_stream():
    world = ring()
    world.feed("a", ev.SubscribersChanged(frozenset("b")))
    world.play()
    assert is_complete(world)
    assert told_on_streams(world["a"]) == {"e"}


def test_what_waits_for_a_subscriber_that_leaves_goes_to_its_stream():
    world = ring()
    world.begin(1)
    world.publish("b")
    announcer = world["a"].machine.announcer
    world.run_until(lambda: announcer.next_wakeup() < world.now + 0.1)
    world.feed("a", ev.SubscribersChanged(frozenset()))
    world.run(0.5)
    assert world.picture("b")["e"] == "#########"
    assert "e" in told_on_streams(world["a"])


def test_a_lost_last_announcement_is_repeated_on_the_stream():
    world = World("abc", edges=["ab", "bc"], rate=1000.0)
    world.feed("b", ev.SubscribersChanged(frozenset("ac")))
    world.begin(1)
    world.publish("a")
    world.run_until(lambda: world.picture("a")["b"].count("#") == 6)
    world.gossip = False
    world.run_until(lambda: "." not in world.picture("a")["b"])
    world.run(0.9 * pubsub_announcer.REPAIR_SECONDS)
    assert "." in world.picture("a")["c"]
    world.run(2 * pubsub_announcer.REPAIR_SECONDS)
    assert world.picture("a")["c"] == "#########"
    assert told_on_streams(world["b"]) == {"c"}


def test_a_round_completes_although_all_gossip_is_lost():
    world = ring(gossip=False)
    world.play()
    assert is_complete(world)


def test_an_announcement_that_is_too_large_for_gossip_goes_to_the_streams(monkeypatch):
    monkeypatch.setattr(pubsub_announcer, "MAX_GOSSIP_BYTES", 10)
    world = ring()
    world.play()
    assert is_complete(world)
    assert world.now < pubsub_announcer.REPAIR_SECONDS
    assert not any(node.sent(ev.PublishAvailability) for node in world.peers)


def test_gossip_names_no_merge():
    """It could overtake the list of merged chunks, and be taken for that."""
    world = ring()
    world.play()
    world.run(10.0)
    published = (each.data for node in world.peers for each in node.sent(ev.PublishAvailability))
    entries = [entry for data in published for entry in decode_availability_gossip(data).updates]
    assert {entry.counted_in for entry in entries} == {0}
