"""Updates are gossiped only if the streams may not have reached all neighbours."""

from itertools import pairwise

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.peers import PeerId
from tests.core.swarm_world import World

POLICY = ExchangePolicy()


def test_manifests_that_arrived_on_streams_are_not_gossiped() -> None:
    """A delivery by gossip costs as much as several on an open stream."""
    world = World("abcd")
    world.play()
    world.run(60.0)
    assert not any(node.sent(ev.PublishManifest) for node in world.peers)
    assert {len(node.counts(1)) for node in world.peers} == {4}


def test_a_strangers_silence_makes_nobody_gossip() -> None:
    world = World("abcd", rate=1000.0)
    for node in world.peers:
        world.feed(node.name, ev.FetcherOpened(PeerId("stranger")))
    world.play()
    world.run(60.0)
    assert not any(node.sent(ev.PublishManifest) for node in world.peers)
    assert not any(node.sent(ev.PublishAvailability) for node in world.peers)


def test_a_manifest_is_gossiped_if_a_neighbour_stays_silent() -> None:
    """Its stream may be blocked. Gossip also reaches members that have no edge yet."""
    world = World("abc")
    world["b"].killed = True  # frozen: nobody has noticed
    world.begin(1)
    world.publish("a")
    world.run(POLICY.gossip_interval - 0.1)
    assert not world["a"].sent(ev.PublishManifest)
    world.run(0.2)
    assert len(world["a"].sent(ev.PublishManifest)) == 1
    world.run(60.0)
    assert len(world["a"].sent(ev.PublishManifest)) == 1
    assert world["a"].machine.registry.find(world["a"].name, 1) is not None
    assert world["c"].machine.registry.find(world["a"].name, 1) is not None


def test_a_manifest_reaches_members_without_an_edge_to_its_owner_before_its_chunks() -> None:
    """Otherwise it could arrive after the news that its owner has left, and be ignored."""
    names = "abcdefgh"
    world = World(names, edges=[*map("".join, pairwise(names)), "ha"], latency=0.01, rate=1.0)
    world.begin(1)
    world.publish("a")
    world.run(0.041)
    assert all(world["a"].updates[1] in node.machine.registry for node in world.peers)
    assert not world["a"].sent(ev.PublishManifest)


def test_a_manifest_is_gossiped_if_the_owner_has_no_neighbours() -> None:
    world = World("ab", edges=[])
    world.begin(1)
    world.publish("a")
    world.run(POLICY.gossip_interval + 0.1)
    assert len(world["a"].sent(ev.PublishManifest)) == 1


def test_availability_is_gossiped_while_neighbours_are_silent() -> None:
    """At most once in an interval, and less often the longer the exchange lasts."""
    world = World("ab", rate=1.0)
    world.begin(1)
    for name in "ab":
        world.publish(name)
    world.run(4.9 * POLICY.gossip_interval)
    for node in world.peers:
        assert 1 not in node.closed
        assert len(node.sent(ev.PublishAvailability)) == 1  # after 3 intervals; the next after 7


def test_availability_is_not_gossiped_while_neighbours_send_requests() -> None:
    """Their streams work, so the announcements arrive there."""
    world = World("ab", rate=50.0)
    world.begin(1)
    for name in "ab":
        world.publish(name)
    world.run(4.9 * POLICY.gossip_interval)
    for node in world.peers:
        assert 1 not in node.closed
        assert not node.sent(ev.PublishAvailability)


def test_availability_of_updates_that_all_neighbours_have_is_not_gossiped() -> None:
    world = World("abcd", edges=["ab", "bc", "cd", "da"])
    world.play()
    world.run(60.0)
    assert not any(node.sent(ev.PublishAvailability) for node in world.peers)
