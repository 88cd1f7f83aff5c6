"""Whole rounds of several exchange machines on a simulated network."""

from statistics import mean

import pytest
from msgspec.structs import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.model.aggregation import staleness_factor
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.messages import GetManifest, Have
from p2pfl_torrent.core.transfer.request_pipeline import PickerPolicy
from p2pfl_torrent.core.transfer.transfer_effects import ToHolder
from p2pfl_torrent.core.user_events import BlockRefused, DeadlineSet, PeerDropped
from simulation import EqualLinks, Link, SharedLinks
from tests.core.swarm_world import World, terms

RING = ["ab", "bc", "cd", "de", "ef", "fa"]
STAR = ["ab", "ac", "ad", "ae", "af"]


def closings(world: World, names: str, round: int = 1) -> set[str]:
    return {world[name].closed[round].closed_by for name in names}


def agree(world: World, names: str, round: int = 1) -> bool:
    """Whether these peers merged the same updates and got the same bits."""
    counts = {world[name].counts(round) for name in names}
    return len(counts) == 1 and len({world.aggregate(name, round) for name in names}) == 1


def finish(world: World, names: str, round: int) -> None:
    world.run_until(lambda: all(round in world[name].closed for name in names))


def test_two_peers_exchange_and_close_complete() -> None:
    world = World("ab")
    world.play()
    assert closings(world, "ab") == {"complete"}
    assert world.picture("a") == {"a": "#########", "b": "#########"}
    assert [count[0] for count in world["a"].counts(1)] == ["a", "b"]
    assert agree(world, "ab")
    assert world["a"].closed[1].completeness == 1.0
    assert world["a"].closed[1].missing == ()


@pytest.mark.thorough
@pytest.mark.parametrize("gossip", [True, False], ids=["gossip", "no gossip"])
@pytest.mark.parametrize("edges", [None, RING, STAR], ids=["full", "ring", "star"])
def test_six_peers_end_with_the_same_chunks(edges: list[str] | None, gossip: bool) -> None:
    world = World("abcdef", edges=edges, gossip=gossip)
    world.play()
    assert closings(world, "abcdef") == {"complete"}
    assert all(len(node.counts(1)) == 6 for node in world.peers)
    assert agree(world, "abcdef")
    world.run(5.0)
    assert world.unanswered() == 0


def test_chunks_are_passed_on_before_their_update_is_complete() -> None:
    world = World("abcd", edges=["ab", "bc", "cd"], rate=5_000.0)
    world.begin(1)
    world.publish("a")
    world.run_until(lambda: "#" in world.picture("a")["d"])
    assert "." in world.picture("a")["b"]
    assert "." in world.picture("a")["c"]


@pytest.mark.thorough
def test_ten_rounds_run_one_after_the_other() -> None:
    world = World("abcd", edges=["ab", "bc", "cd"])
    for round in range(1, 11):
        world.play(round)
        assert closings(world, "abcd", round) == {"complete"}
        assert agree(world, "abcd", round)
        assert {count[1] for count in world["a"].counts(round)} == {round}


def test_an_early_update_for_a_round_after_the_last_is_downloaded() -> None:
    world = World("ab", terms=terms(total=1), rate=5_000.0)
    world.play(1)
    world.begin(2, "a")
    world.publish("a", 2)
    world.run_until(lambda: world["b"].machine.registry.find(PeerId("a"), 2) is not None)
    world.begin(2, "b")
    world.publish("b", 2)
    finish(world, "ab", 2)
    assert closings(world, "ab", 2) == {"complete"}
    assert agree(world, "ab", 2)


def test_the_same_seed_gives_the_same_events() -> None:
    def history() -> list[str]:
        world = World("abcd", seed=7)
        world.play()
        return [_text(effect) for node in world.peers for effect in node.effects]

    assert history() == history()


def _text(effect: ev.ExchangeEffect) -> str:
    if isinstance(effect, ev.StoreBlocks):
        return repr(replace(effect, data=bytes(effect.data)))
    return repr(effect)


def test_a_round_does_not_wait_for_a_peer_that_dies_during_the_exchange() -> None:
    world = World("abcde", rate=5_000.0)
    world.begin(1)
    for name in "abcde":
        world.publish(name)
    world.run_until(lambda: any("#" in line for line in list(world.picture("e").values())[:4]))
    world.kill("e")
    world.members("abcd", dead="e")
    died = world.now
    finish(world, "abcd", 1)
    assert closings(world, "abcd") <= {"settled", "complete"}
    assert world.now < died + 10.0  # the deadline is 30 s after the quorum
    assert agree(world, "abcd")
    status = {str(c.manifest.owner): c.status for c in world["a"].closed[1].contributions}
    assert status == {**dict.fromkeys("abcd", "complete"), "e": "dead"}


@pytest.mark.parametrize("gossip", [True, False])
def test_the_update_of_a_member_that_has_left_is_downloaded_from_others(gossip: bool) -> None:
    world = World("abc", edges=["bc"], gossip=False)
    world.begin(1)
    world.publish("c")
    world.run(1.0)  # it has all it came for, and goes
    world.unlink("b", "c")
    world.members("ab")
    world.gossip = gossip
    world.link("a", "b")
    if gossip:  # by way of others
        world.feed("a", ev.ManifestGossip(PeerId("c"), world.update("c", 1).encode()))
    for name in "ab":
        world.publish(name)
    finish(world, "ab", 1)
    assert {count[0] for count in world["b"].counts(1)} == {"a", "b", "c"}
    assert agree(world, "ab")


def test_a_round_waits_for_a_silent_member_until_the_deadline() -> None:
    world = World("abc")
    world.begin(1)
    world.publish("a")
    world.publish("b")
    finish(world, "ab", 1)
    assert closings(world, "ab") == {"deadline"}
    assert world["a"].closed[1].missing == ("c",)
    assert 30.0 <= world.now < 31.0
    assert agree(world, "ab")


def test_an_altered_block_is_refused_and_fetched_elsewhere() -> None:
    world = World("abc")
    world["b"].corrupts = True
    world.play(names="abc")
    for name in "ac":
        assert {event.sender for event in world[name].told(BlockRefused)} == {"b"}
        assert [event.peer for event in world[name].told(PeerDropped)] == ["b"]
        drops = world[name].sent(ev.Drop)
        assert [drop.peer for drop in drops] == ["b"]  # what it had under way is not looked at
    # a's and c's own are everywhere; of b's nobody could get a byte.
    assert {count[0] for count in world["a"].counts(1)} == {"a", "c"}
    assert agree(world, "ac")


def test_all_peers_merge_a_late_update_once_with_less_weight() -> None:
    world = World("abcd")
    world.begin(1)
    for name in "abc":
        world.publish(name, samples=10)
    finish(world, "abc", 1)
    world.begin(2, "abc")
    world.run(1.0)
    world.publish("d", 1, samples=40)  # past the deadline here, too
    assert {count[0] for count in world["d"].counts(1)} == set("abcd")
    world.begin(2, "d")
    world.run(1.0)
    for name in "abcd":
        world.publish(name, 2, samples=10)
    finish(world, "abcd", 2)
    assert agree(world, "abc", 2)
    late = [c for c in world["a"].closed[2].contributions if c.status == "late"]
    assert [(c.manifest.owner, c.manifest.round) for c in late] == [("d", 1)]
    assert late[0].weight == 40 * staleness_factor(1)
    world.play(3)
    assert {count[1] for count in world["b"].counts(3)} == {3}


def test_an_update_from_before_a_restart_is_merged_in_the_round_that_the_others_closed() -> None:
    world = World("abcd")
    world.play(1)
    world.kill("d")
    world.run(1.0)
    world.add("d")
    world.feed("d", ev.Restored(world.update("d", 1), Bitfield.full(9), {}, None))
    for name in "abc":
        world.link("d", name)
    world.members("abcd")
    world.begin(1, "d")
    world.run(1.0)
    world.publish("d", 1)
    finish(world, "d", 1)
    assert agree(world, "abcd", 1)


def test_a_newcomer_does_not_merge_updates_that_its_weights_contain() -> None:
    world = World("abc", edges=["ab", "bc"])
    world.play(1)
    world.play(2)
    world.add("j")
    world.begin(3, "abc")
    world.link("j", "b")  # before it has taken the state, as a peer may
    world.members("abcj")
    world.run(1.0)
    world.begin(3, "j", caught_up=True)
    world.run(1.0)
    for name in "abcj":
        world.publish(name, 3)
    finish(world, "abcj", 3)
    assert {count[1] for count in world["j"].counts(3)} == {3}
    assert agree(world, "abcj", 3)


def test_an_update_announced_too_early_is_downloaded_in_its_round() -> None:
    world = World("abc", edges=["ab", "bc"], gossip=False)
    world.play(1)
    world.begin(2)
    world.members("ab")  # c sleeps: it stays in round 2, and nobody waits for it
    for round in (2, 3):
        world.begin(round, "ab")
        for name in "ab":
            world.publish(name, round)
        finish(world, "ab", round)
    world.begin(4, "ab")
    world.publish("a", 4)
    world.publish("b", 4)
    world.members("abc", since=5)
    world.run(1.0)
    world.begin(4, "c", caught_up=True)
    world.run(5.0)
    assert world.picture("a", 4)["c"] == world.picture("b", 4)["c"] == "#########"
    world.publish("c", 4)
    finish(world, "c", 4)
    assert {count[1] for count in world["c"].counts(4)} == {4}


def test_equivocation_excludes_its_owner_for_that_round() -> None:
    world = World("abcd", edges=["ab", "bc", "cd"], gossip=False)
    world.begin(1)
    first, second = world.update("d", 1), world.update("d", 1, salt="other")
    world.feed("d", ev.UpdateReady(first))
    world.run(0.5)
    # Only a receives the second. A peer that has both sends them to its neighbours as proof.
    world.feed("a", ev.ManifestGossip(world["d"].name, second.encode()))
    for name in "abc":
        world.publish(name)
    finish(world, "abc", 1)
    assert {count[0] for count in world["a"].counts(1)} == {"a", "b", "c"}
    assert agree(world, "abc")
    dropped = world["c"].told(PeerDropped)
    assert [(event.peer, event.seconds) for event in dropped] == [("d", 0.0)]
    assert world["c"].sent(ev.Drop) == []


def test_an_excluded_owner_takes_part_in_the_next_round() -> None:
    world = World("abc")
    world.begin(1)
    second = world.update("c", 1, salt="other")
    for name in "abc":
        world.publish(name)
    for name in "ab":
        world.feed(name, ev.ManifestGossip(world["c"].name, second.encode()))
    finish(world, "ab", 1)
    assert {count[0] for count in world["a"].counts(1)} == {"a", "b"}
    world.play(2)
    assert {count[0] for count in world["a"].counts(2)} == {"a", "b", "c"}


def test_manifests_beyond_the_next_round_are_dropped() -> None:
    world = World("ab")
    world.begin(1)
    for round, known in ((2, True), (3, False), (1000, False)):
        manifest = world.update("b", round)
        world.feed("a", ev.ManifestGossip(world["b"].name, manifest.encode()))
        assert (manifest.update in world["a"].machine.registry) is known


def test_one_early_manifest_starts_no_clock() -> None:
    world = World("abcd")
    world.begin(1)
    world.publish("a")
    world.run(50.0)
    assert all(node.told(DeadlineSet) == [] for node in world.peers)
    world.publish("b")
    world.run(1.0)
    for node in world.peers:
        (deadline,) = node.told(DeadlineSet)
        assert deadline.why == "quorum"
    assert 1 not in world["a"].closed


def test_the_training_deadline_sets_the_exchange_deadline_without_a_quorum() -> None:
    world = World("abcd")
    world.begin(1)
    world.publish("a")
    finish(world, "a", 1)
    assert [event.why for event in world["a"].told(DeadlineSet)] == ["train_timeout"]
    assert 130.0 <= world.now < 131.0


def slow_world(rate: float, critical_share: float = 1.0, selection: str = "rarest_first") -> World:
    """Two peers whose link needs ``2768 / rate`` seconds for an update, and have 10 s for it."""
    setup = terms(exchange_timeout=10.0, min_completion_ratio=0.9, critical_share=critical_share)
    policy = ExchangePolicy(picker=PickerPolicy(selection=selection))
    return World("ab", rate=rate, terms=setup, policy=policy)


def test_below_min_completion_the_deadline_is_extended_once_if_that_helps() -> None:
    world = slow_world(200.0)
    world.play()
    assert [event.why for event in world["a"].told(DeadlineSet)] == ["quorum", "extension"]
    close = world["a"].closed[1]
    assert close.extended
    assert not close.below_min_completion
    assert close.completeness >= 0.9


def test_a_viable_round_is_not_extended() -> None:
    """On the same link, an extension would reach the wanted completeness."""
    world = slow_world(200.0, critical_share=0.3, selection="importance")
    world.play()
    for node in world.peers:
        assert [event.why for event in node.told(DeadlineSet)] == ["quorum"]
        close = node.closed[1]
        assert close.viable
        assert close.below_min_completion
        assert 10.0 <= node.closed_at[1] < 10.5
        for count in close.contributions:
            assert count.critical_completeness == 1.0


def test_the_critical_chunks_come_first_if_a_whole_update_is_requested_at_once() -> None:
    setup = terms(exchange_timeout=10.0)
    world = World("abcd", rate=130.0, block_size=512, terms=setup)
    world.play()
    cut = [c for n in world.peers for c in n.closed[1].contributions if c.manifest.owner != n.name]
    arrived = mean(len(each.chunks) / len(world.layout.chunks) for each in cut)
    assert mean(each.critical_completeness for each in cut) > arrived + 0.25


def test_a_round_without_its_critical_chunks_is_not_viable() -> None:
    world = slow_world(100.0)
    world.play()
    for node in world.peers:
        assert not node.closed[1].viable
        (other,) = [c for c in node.closed[1].contributions if c.manifest.owner != node.name]
        assert other.critical_completeness == len(other.chunks) / len(world.layout.chunks)


def test_the_deadline_is_not_extended_if_that_cannot_help() -> None:
    world = slow_world(100.0)
    world.play()
    assert [event.why for event in world["a"].told(DeadlineSet)] == ["quorum"]
    close = world["a"].closed[1]
    assert close.closed_by == "deadline"
    assert not close.extended
    assert close.below_min_completion
    assert 0.0 < close.completeness < 0.9
    assert 10.0 <= world["a"].closed_at[1] < 10.5


def hopeless_world(names: str) -> World:
    """Chunks of 128 KiB at 1 kB/s, and a window of 30 s: after a block of 16 KiB that is plain."""
    model = ModelSpec((TensorSpec("a", "F32", (64, 4096)),))
    setup = terms(exchange_timeout=30.0)
    return World(names, rate=1000.0, model=model, block_size=16 << 10, terms=setup)


def test_a_round_does_not_wait_for_chunks_that_cannot_arrive_by_the_deadline() -> None:
    world = hopeless_world("ab")
    world.play()
    assert closings(world, "ab") == {"deadline"}
    assert world["a"].closed_at[1] < 20.0
    world.begin(2)  # what is late is fetched all the same, for this round or the next
    world.run(1100.0)
    assert world.picture("a", 1)["b"] == "########"


@pytest.mark.first_level
@pytest.mark.thorough
def test_several_slow_holders_together_can_deliver_a_chunk_in_time() -> None:
    """Seven holders have the only chunk of b. Each alone is too slow to deliver it to a."""
    model = ModelSpec((TensorSpec("a", "F32", (8192,)),))  # 32 KiB; 2 kB/s a link
    setup = terms(exchange_timeout=100.0)
    world = World("abcdefghi", rate=2e3, model=model, chunks=1, block_size=1024, terms=setup)
    world.play(1)
    world.begin(2)
    for name in "acdefghi":
        world.publish(name, 2)
    world.run(1.0)
    clock = world["a"].machine.state.clock
    assert clock is not None
    assert clock.deadline is not None
    world.run(clock.deadline - 4.0 - world.now)
    manifest = world.update("b", 2)
    world["b"].killed = True  # its machine does not know the update
    for name in "cdefghi":
        machine = world[name].machine
        machine.registry.record_header(manifest.signed)
        known = machine.registry.add(manifest, Bitfield.full(1))
        world[name].blocks[manifest.update, 0] = world["b"].blocks[manifest.update, 0]
        for effect in machine.announcer.announce_update(known, with_manifest=True):
            if isinstance(effect, ev.ToFetcher) and effect.peer == "a":
                world.tell(name, effect)
    world.run_until(lambda: 2 in world["a"].closed)
    [count] = [c for c in world["a"].closed[2].contributions if c.manifest.owner == "b"]
    assert count.status == "complete"


def test_a_round_still_waits_for_a_member_that_has_not_published() -> None:
    world = hopeless_world("abc")
    world.begin(1)
    world.publish("a")
    world.publish("b")
    finish(world, "ab", 1)
    assert closings(world, "ab") == {"deadline"}
    assert 30.0 <= world["a"].closed_at[1] < 30.5


def test_missing_chunks_are_replaced_by_the_owners_last_ones() -> None:
    world = World("ab", terms=terms(exchange_timeout=10.0))
    world.play(1)
    world.links = EqualLinks(0.01, 150.0)
    world.play(2)
    count = next(c for c in world["a"].closed[2].contributions if c.manifest.owner == "b")
    assert count.status == "partial"
    assert 0 < len(count.chunks) < 9
    assert set(count.substitutes) == set(range(9)) - set(count.chunks)
    assert {fill.update for fill in count.substitutes.values()} == {world["b"].updates[1]}


def test_an_update_too_old_to_be_merged_is_reported_dropped_once() -> None:
    world = World("abc", edges=["ab"], terms=terms(max_staleness=1))
    world.begin(1)
    world.publish("c")  # nobody has an edge to it, only its manifest arrives
    world.run(5.1)
    world.members("ab")
    for round in range(1, 6):
        if round > 1:
            world.begin(round, "ab")
        for name in "ab":
            world.publish(name, round)
        finish(world, "ab", round)
    dropped = [world["a"].closed[round].dropped for round in range(1, 6)]
    assert dropped == [(), (), (("c", 1),), (), ()]


@pytest.mark.parametrize("gossip", [True, False])
def test_an_update_too_late_to_be_downloaded_is_reported_dropped_once(gossip: bool) -> None:
    world = World("abc", gossip=gossip, terms=terms(max_staleness=1, exchange_timeout=5.0))
    world.begin(1)
    for round in (1, 2, 3):
        for name in "ab":
            world.publish(name, round)
        finish(world, "ab", round)
        world.begin(round + 1, "ab")
    old = world.update("c", 1)
    world.publish("c", 1)  # a and b train for round 4 by now
    assert world["c"].missed == [1]
    world.begin(4, "c", caught_up=True)
    world.feed("a", ev.ManifestGossip(PeerId("b"), world.update("b", 1).encode()))
    for round in (4, 5):
        for name in "abc":
            world.publish(name, round)
        finish(world, "abc", round)
        world.feed("a", ev.ManifestGossip(PeerId("c"), old.encode()))  # said again
        world.begin(round + 1)
    for name in "ab":  # the weights that c has taken may contain any earlier update
        dropped = [world[name].closed[round].dropped for round in (4, 5)]
        assert dropped == [(("c", 1),), ()]
    assert world["a"].closed[3].missing == ("c",)
    assert agree(world, "abc", 4)


@pytest.mark.parametrize("waited_from", [1, 6])
def test_the_late_update_of_a_member_that_was_declared_dead_is_reported_dropped_once(
    waited_from: int,
) -> None:
    world = World("abc", terms=terms(max_staleness=1, exchange_timeout=5.0))
    world.play(1)
    world.members("ab", dead="c")
    for round in (2, 3, 4):
        world.play(round, "ab")
    world.begin(5, "ab")
    live = {PeerId("a"): 1, PeerId("b"): 1, PeerId("c"): waited_from}
    for name in "abc":
        world.feed(name, ev.RosterUpdated(live, frozenset()))
    old = world.update("c", 2).encode()
    for name in "ab":
        world.feed(name, ev.ManifestGossip(PeerId("c"), old))
        world.feed(name, ev.ManifestGossip(PeerId("b"), world.update("c", 1).encode()))
    world.begin(5, "c", caught_up=True)
    for round in (5, 6):
        for name in "abc":
            world.publish(name, round)
        finish(world, "abc", round)
        world.begin(round + 1)
        for name in "ab":
            world.feed(name, ev.ManifestGossip(PeerId("c"), old))  # said again
    for name in "ab":
        assert [world[name].closed[round].dropped for round in (5, 6)] == [(("c", 2),), ()]


def test_an_update_deleted_before_it_was_merged_is_reported_dropped() -> None:
    world = World("abc", edges=["ab"], terms=terms(max_staleness=1))
    world.begin(1)
    world.publish("c")  # nobody has an edge to it, only its manifest arrives
    world.run(5.1)
    world.members("ab")
    update = world["c"].updates[1]
    for round in range(1, 5):
        if round > 1:
            gone = (update,) if round == 3 else ()  # before the round that reports it
            for name in "ab":
                world.feed(name, ev.RoundOpened(round, gone))
        for name in "ab":
            world.publish(name, round)
        finish(world, "ab", round)
    dropped = [world["a"].closed[round].dropped for round in range(1, 5)]
    assert dropped == [(), (), (("c", 1),), ()]


def test_an_edge_can_be_replaced_during_the_exchange() -> None:
    world = World("abcd", edges=["ab", "bc", "cd"], rate=5_000.0)
    world.begin(1)
    for name in "abcd":
        world.publish(name)
    world.run(0.4)
    world.unlink("b", "c")
    world.run(0.4)
    world.link("a", "d")
    finish(world, "abcd", 1)
    assert closings(world, "abcd") == {"complete"}
    assert agree(world, "abcd")


def test_restored_blocks_are_not_requested_again() -> None:
    world = World("ab", rate=3_000.0)
    world.begin(1)
    for name in "ab":
        world.publish(name)
    world.run_until(lambda: world.picture("b")["a"].count("#") >= 4)
    before = world["a"]
    known = before.machine.registry[world["b"].updates[1]]
    own = before.machine.registry[world["a"].updates[1]]
    world.kill("a")
    reborn = world.add("a")
    reborn.blocks, reborn.updates = before.blocks, before.updates
    reborn.manifests = before.manifests
    for update in (known, own):
        world.feed("a", ev.Restored(update.manifest, update.held, {}, None))
    held = known.held.count
    world.members("ab")
    world.link("a", "b")
    world.feed("a", ev.RoundOpened(1))
    world.feed("a", ev.UpdateReady(own.manifest))
    finish(world, "ab", 1)
    stored = {(effect.update, effect.chunk) for effect in reborn.sent(ev.StoreComplete)}
    assert len(stored) == 9 - held
    assert agree(world, "ab")


def test_a_restarted_peer_ignores_old_updates_before_its_round_begins() -> None:
    world = World("ab")
    world.begin(1, "b")
    world.feed("a", ev.Restarted(next_round=5))
    world.publish("b", 1)
    world.feed("a", ev.FromHolder(PeerId("b"), Have(world["b"].updates[1], (0,))))
    world.run(30.0)
    assert not list(world["a"].machine.registry)
    requests = [effect.message for effect in world["a"].sent(ToHolder)]
    assert requests == [GetManifest(world["b"].updates[1])]  # a Have does not name the round


def test_a_slow_link_carries_this_rounds_updates_before_the_next_ones() -> None:
    """The others publish the next round long before s has this one, for which they wait."""
    world = World(
        "abcs",
        terms=terms(exchange_timeout=600.0),
        model=ModelSpec((TensorSpec("a", "F32", (1000, 100)),)),
        block_size=16 << 10,
    )
    links = {PeerId(name): Link(1e7, 1e7) for name in "abc"}
    world.links = SharedLinks({**links, PeerId("s"): Link(1e7, 1e5)})
    world.play(1)
    world.begin(2)
    for name in "abcs":
        world.publish(name, 2)
    finish(world, "abc", 2)
    world.begin(3, "abc")
    for name in "abc":
        world.publish(name, 3)
    finish(world, "s", 2)
    received = world["s"].machine.downloader.bytes_received
    ahead = [received.get(world[name].updates[3], 0) for name in "abc"]
    assert sum(ahead) < world.layout.spec.nbytes / 4  # of three updates


def test_updates_of_the_next_round_do_not_keep_this_one_open() -> None:
    """A member died after others got a part of its update. A slow peer closes without the rest."""
    world = World(
        "abces",
        terms=terms(exchange_timeout=600.0),
        model=ModelSpec((TensorSpec("w", "F32", (256, 256)),)),
        block_size=16 << 10,
    )
    links = {PeerId(name): Link(1e6, 1e6) for name in "abce"}
    world.links = SharedLinks({**links, PeerId("s"): Link(1e6, 1e5)})
    world.begin(1)
    for name in "abces":
        world.publish(name)
    world.run_until(lambda: any("#" in line for line in list(world.picture("e").values())[:3]))
    world.kill("e")
    world.members("abcs", dead="e")
    finish(world, "abc", 1)
    assert closings(world, "abc") == {"settled"}
    world.begin(2, "abc")
    for name in "abc":
        world.publish(name, 2)
    finish(world, "s", 1)
    received = world["s"].machine.downloader.bytes_received
    ahead = [received.get(world[name].updates[2], 0) for name in "abc"]
    assert sum(ahead) < world.layout.spec.nbytes
