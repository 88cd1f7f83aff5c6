"""In the mode ``swarm``, all peers merge what one seal names, whatever their links deliver."""

import msgspec
import pytest

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.seals.seal import NamedUpdate, make_seal, sign_seal
from p2pfl_torrent.core.seals.succession import MOST_GRACE, deciders
from p2pfl_torrent.core.transfer.messages import GetSeals, Seals
from simulation.simulated_network import sign_as
from tests.core.swarm_world import TERMS, World, base_hash, terms

RING = ["ab", "bc", "cd", "da"]
FIRST, SECOND, THIRD, LAST = ORDER = deciders("abcd", 1, None)


def sealed(names="abcd", **about):
    return World(names, mode="swarm", **about)


def signers(world):
    return [node.name for node in world.peers for _ in node.sent(ev.SignSeal)]


def one_result(world, names, round=1):
    """Return the number of chunks with which each owner counts, after comparing the averages."""
    assert len({world.aggregate(name, round) for name in names}) == 1
    return {owner: len(chunks) for owner, _, _, chunks, _ in world[names[0]].counts(round)}


def close_all(world, names):
    world.run_until(lambda: all(1 in world[name].closed for name in names), limit=600)


def forged(world, decider, updates, /, **changes):
    """Return a message with a seal that a member has made up."""
    named = [NamedUpdate(owner, update) for owner, update in updates.items()]
    seal = make_seal(
        round=1,
        previous=None,
        start=base_hash(1),
        decider=decider,
        reason="deadline",
        updates=named,
    )
    seal = msgspec.structs.replace(seal, **changes)
    return Seals(sign_seal(seal, world.genesis.swarm_id, sign_as(decider)).wire)


@pytest.mark.parametrize("edges", [None, RING, RING[:3]], ids=["mesh", "ring", "line"])
def test_a_healthy_round_has_one_seal_and_no_wait(edges):
    world = sealed(edges=edges)
    for round in (1, 2, 3):
        world.play(round)
        assert one_result(world, "abcd", round) == dict.fromkeys("abcd", 9)
    assert len(signers(world)) == 3
    assert world.now < 3
    asked = (effect.message for node in world.peers for effect in node.sent(ev.ToHolder))
    assert not any(isinstance(message, GetSeals) for message in asked)


@pytest.mark.parametrize("seed", range(3))
def test_a_round_that_the_deadline_cuts_has_one_result(seed):
    world = sealed(terms=terms(exchange_timeout=8.0), rate=300, seed=seed)
    world.play(1)
    assert 0 < sum(one_result(world, "abcd").values()) < 4 * 9
    assert {node.closed[1].closed_by for node in world.peers} == {"deadline"}


def test_if_all_links_are_slow_the_peers_do_not_all_wait_for_each_others_result():
    world = sealed(edges=RING, terms=terms(exchange_timeout=8.0), rate=300)
    world.play(1)
    assert 0 < sum(one_result(world, "abcd").values()) < 4 * 9


@pytest.mark.parametrize("is_noticed", [True, False])
def test_the_successor_of_a_dead_decider_seals_the_round(is_noticed):
    world = sealed()
    world.begin(1)
    for name in ORDER[:3]:
        world.publish(name)
    world.run(1)
    world.kill(FIRST)
    world.publish(LAST)
    if is_noticed:
        world.members(ORDER[1:], dead=[FIRST])
    close_all(world, ORDER[1:])
    assert one_result(world, ORDER[1:]) == dict.fromkeys("abcd", 9)
    assert signers(world) == [SECOND]
    assert world.now < (2 if is_noticed else 2 + MOST_GRACE)


def test_a_round_that_has_not_waited_for_a_member_is_complete_at_that_member_too():
    world = sealed()
    for name in "abcd":
        world.feed(name, ev.RosterUpdated({"a": 1, "b": 1, "c": 1, "d": 2}, frozenset()))
    world.begin(1)
    for name in "abc":
        world.publish(name)
    close_all(world, "abc")
    world.publish("d")
    close_all(world, "d")
    assert one_result(world, "abcd") == dict.fromkeys("abc", 9)
    assert {node.closed[1].closed_by for node in world.peers} == {"complete"}


def test_a_decider_that_is_still_training_seals_at_the_deadline_and_gets_the_same_model():
    world = sealed()
    world.begin(1)
    for name in ORDER[1:]:
        world.publish(name)
    close_all(world, ORDER[1:])
    assert world.now < TERMS.exchange_timeout + MOST_GRACE
    world.publish(FIRST)
    close_all(world, [FIRST])
    assert one_result(world, ORDER) == dict.fromkeys(ORDER[1:], 9)
    assert signers(world) == [FIRST]


def test_a_member_that_is_still_training_passes_on_later_rounds():
    world = sealed("abc", edges=["ab", "bc"], terms=terms(exchange_timeout=8.0))
    world.begin(1, "b")
    for round in range(1, 7):
        world.play(round, "ac")
        assert one_result(world, "ac", round) == {"a": 9, "c": 9}


def test_a_member_that_has_passed_on_later_rounds_knows_that_it_is_left_behind():
    """It has the files of its own round, but would only train from an outdated model next."""
    world = sealed(terms=terms(exchange_timeout=8.0))
    world.begin(1, LAST)
    for round in (1, 2, 3):
        world.play(round, ORDER[:3])
    world.begin(4, ORDER[:3])
    for name in ORDER[:3]:
        world.publish(name, 4)
    world.run(1.0)
    assert len(world[LAST].machine.registry.publishers(4)) == 3
    world.publish(LAST, 1)
    world.run(1.0)
    assert world[LAST].missed == [1]


def test_a_restarted_decider_follows_its_stored_seal_and_signs_no_other():
    world = sealed("ab", edges=[])
    world.play(1, "a")
    own = world["a"].closed[1].seal
    world.add("a")
    world.members("ab")
    world.feed("a", ev.SealsRestored(b"", own.wire))
    world.link("a", "b")
    world.play(1)
    assert world["a"].closed[1].seal == own
    assert not world["a"].sent(ev.SignSeal)


@pytest.mark.parametrize("lie", ["unknown update", "another owner", "another round"])
def test_a_seal_whose_files_are_not_as_named_costs_time_but_no_update(lie):
    world = sealed()
    world.begin(1)
    world.kill(FIRST)
    honest = ORDER[1:]
    updates = {name: world.update(name, 1).update for name in honest}
    updates[FIRST] = bytes(32)
    if lie == "another owner":
        updates[FIRST] = updates.pop(LAST)
    elif lie == "another round":
        world.feed(LAST, ev.ManifestGossip(LAST, (later := world.update(FIRST, 2)).encode()))
        updates[FIRST] = later.update
    for name in honest:
        world.feed(name, ev.HolderOpened(FIRST))
        world.feed(name, ev.FromHolder(FIRST, forged(world, FIRST, updates)))
        world.feed(name, ev.HolderClosed(FIRST))
        world.publish(name)
    close_all(world, honest)
    assert one_result(world, honest) == dict.fromkeys(honest, 9)
    assert signers(world) == [SECOND]


@pytest.mark.parametrize("liar", [FIRST, LAST])
def test_no_member_makes_its_own_update_the_model(liar):
    world = sealed()
    world.begin(1)
    others = [name for name in ORDER if name != liar]
    for name in (liar, *others[:2]):
        world.publish(name)
    world.run(1)
    lone = forged(world, liar, {liar: world[liar].updates[1]})
    for name in others:
        world.feed(name, ev.FromHolder(liar, lone))
    world.kill(liar)
    world.publish(others[2])
    close_all(world, others)
    assert set(one_result(world, others)) >= set(others)


def test_a_member_cannot_cut_a_round_short_before_its_turn():
    world = sealed()
    world.begin(1)
    for name in ORDER[1:]:
        world.publish(name)
    world.run(1)
    early = forged(world, LAST, {name: world[name].updates[1] for name in ORDER[2:]})
    for name in ORDER[:3]:
        world.feed(name, ev.FromHolder(LAST, early))
    world.run(1)
    world.publish(FIRST)
    close_all(world, ORDER)
    assert one_result(world, ORDER) == dict.fromkeys("abcd", 9)


@pytest.mark.parametrize("round", [1, 2, 3, 50])
def test_a_made_up_chain_sends_nobody_after_its_state(round):
    world = sealed()
    world.begin(1)
    everybody = {name: name.encode() * 32 for name in "abcdxyz"}
    rival = forged(world, LAST, everybody, round=round, start=bytes(32))
    for name in ORDER[:3]:
        world.feed(name, ev.FromHolder(LAST, rival))
        world.publish(name)
    close_all(world, ORDER[:3])
    assert one_result(world, ORDER[:3]) == dict.fromkeys(ORDER[:3], 9)
    assert not any(node.missed for node in world.peers)


@pytest.mark.parametrize("fault", ["signature", "chunks"])
def test_an_invalid_seal_ends_the_connection(fault):
    world = sealed("ab")
    world.begin(1)
    wide = (NamedUpdate("b", bytes(32), b"\xff" * 3),)
    message = forged(world, "b", {}, updates=wide) if fault == "chunks" else Seals(b"\x92")
    effects = world.feed("a", ev.FromHolder("b", message))
    assert [effect.peer for effect in effects if isinstance(effect, ev.Drop)] == ["b"]


@pytest.mark.parametrize(("senders", "counted"), [(3, 3), (2, 0)])
def test_a_robust_rule_averages_only_the_updates_of_a_majority(senders, counted):
    world = sealed(aggregator="fedmedian")
    world.begin(1)
    for name in ORDER[:senders]:
        world.publish(name)
    close_all(world, ORDER[:senders])
    assert len(world[FIRST].counts(1)) == counted


def test_seals_of_ever_later_rounds_are_not_passed_on():
    world = sealed("abc", edges=["ab", "bc"])
    world.begin(1)
    for round in range(2, 200):
        world.feed("b", ev.FromHolder("a", forged(world, "a", {}, round=round)))
    passed = [e for e in world["b"].sent(ev.ToFetcher) if isinstance(e.message, Seals)]
    assert len(passed) <= 3
    world.play(1)
    assert one_result(world, "abc") == dict.fromkeys("abc", 9)
