"""A hostile neighbour is disconnected, and cannot exhaust memory or delay rounds."""

import random
import tracemalloc
from collections.abc import Callable, Sequence

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.inbox import MAX_PARKED_MANIFESTS
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.manifest_requests import HEDGE_AFTER
from tests.core.picker_invariants import check_picker
from tests.core.swarm_world import World, exchanging
from tests.example_counts import scaled

B = PeerId("b")
UNKNOWN = b"u" * 32


def drops(effects: list[ev.ExchangeEffect]) -> list[PeerId]:
    return [effect.peer for effect in effects if isinstance(effect, ev.Drop)]


def asked(effects: list[ev.ExchangeEffect]) -> list[m.Request]:
    sent = [effect.message for effect in effects if isinstance(effect, ev.ToHolder)]
    return [message for message in sent if isinstance(message, m.Request)]


def open_request(world: World) -> tuple[int, int]:
    """Return the number and the bytes of an open request from a to b."""
    sent = [effect.message for effect in world["a"].sent(ev.ToHolder)]
    request = next(message for message in sent if isinstance(message, m.Request))
    known = world["a"].machine.registry[UpdateId(request.update)]
    return request.number, known.manifest.block_range(
        request.chunk, request.block, request.count, world.layout.block_size
    )[1]


ANSWERS: dict[str, Callable[[int, int], m.Message]] = {
    "unsolicited": lambda n, size: m.Piece(n + 1000, bytes(size)),
    "too short": lambda n, size: m.Piece(n, bytes(size - 1)),
    "too long": lambda n, size: m.Piece(n, bytes(size + 1)),
    "altered": lambda n, size: m.Piece(n, bytes(size)),
    "reject of nothing": lambda n, size: m.Reject(n + 1000, m.REJECT_MISSING),
    "short bitfield": lambda n, size: m.Availability((m.HeldChunks(UNKNOWN, 1, b"\x80"),)),
    "spare bits": lambda n, size: m.Availability((m.HeldChunks(UNKNOWN, 1, b"\x80\x01"),)),
    "chunk out of range": lambda n, size: m.Have(UNKNOWN, (9,)),
    "malformed manifest": lambda n, size: m.ManifestData(b"\x93\xc4\x00\xc4\x00\xc4\x00"),
    "empty manifest": lambda n, size: m.ManifestData(b""),
    "a delivery": lambda n, size: m.Delivery(b"", m.REQUEST_NUMBERS, ()),
    "a standing request": lambda n, size: m.StandingRequest(1),
    "a question": lambda n, size: m.GetManifest(UNKNOWN),
    "a request": lambda n, size: m.Request(1, UNKNOWN, 0, 0, 1),
    "a second hello": lambda n, size: m.Hello(UNKNOWN, 1, True, b""),
    "a refusal": lambda n, size: m.Refuse(0, ""),
    "a ping": lambda n, size: m.Ping(1),
}


@pytest.mark.parametrize("name", ANSWERS)
def test_an_invalid_answer_ends_the_connection(name: str) -> None:
    world = exchanging()
    world.run(0.1)
    request = open_request(world)
    machine = world["a"].machine
    effects = machine.handle(ev.FromHolder(B, ANSWERS[name](*request)), world.now)
    assert drops(effects) == [B]
    assert not any(isinstance(effect, (ev.StoreBlocks, ev.ToHolder)) for effect in effects)
    check_picker(machine.picker)
    assert machine.picker.open_requests(B) == 0
    # What else it sends until its streams are closed has no effect, and costs it no more.
    for wrong in ANSWERS.values():
        assert machine.handle(ev.FromHolder(B, wrong(*request)), world.now) == []
    assert machine.handle(ev.FromFetcher(B, m.Ping(1)), world.now) == []


@pytest.mark.parametrize(
    "message",
    [
        m.Have(UNKNOWN, (0,)),
        m.Availability(()),
        m.ManifestData(b""),
        m.Delivery(b"", m.REQUEST_NUMBERS, ()),
        m.NoManifest(UNKNOWN),
        m.Reject(0, 0),
        m.Piece(0, b"x"),
        m.Pong(1),
        m.Hello(UNKNOWN, 1, True, b""),
        m.Refuse(0, ""),
    ],
    ids=lambda message: type(message).__name__,
)
def test_an_answer_on_a_stream_for_requests_ends_the_connection(message: m.Message) -> None:
    world = exchanging()
    assert drops(world["a"].machine.handle(ev.FromFetcher(B, message), world.now)) == [B]


def test_each_further_violation_is_banned_for_longer() -> None:
    machine = exchanging()["a"].machine
    seconds: list[float] = []
    for _ in range(4):
        now = 1.0 + sum(seconds)  # when the last ban ends
        machine.handle(ev.HolderOpened(B), now)
        effects = machine.handle(ev.FromHolder(B, m.Ping(1)), now)
        seconds += [effect.seconds for effect in effects if isinstance(effect, ev.Drop)]
    assert seconds == [60, 120, 240, 480]


def test_chunks_announced_again_and_again_and_never_given_cost_the_connection() -> None:
    world = exchanging()
    world.run(0.1)
    machine, update = world["a"].machine, world["b"].updates[1]
    number = open_request(world)[0]
    for refused in range(1, 33):
        effects = machine.handle(ev.FromHolder(B, m.Reject(number, m.REJECT_MISSING)), world.now)
        assert bool(drops(effects)) == (refused == 32)
        effects += machine.handle(ev.FromHolder(B, m.Have(update, tuple(range(9)))), world.now)
        number = next((message.number for message in asked(effects)), -1)


def test_gossip_from_a_banned_peer_is_ignored() -> None:
    world = exchanging()
    machine = world["a"].machine
    assert drops(machine.handle(ev.ManifestGossip(B, b""), 1.0)) == [B]
    assert machine.handle(ev.ManifestGossip(B, b""), 2.0) == []


def test_a_late_piece_of_a_cancelled_request_is_no_violation() -> None:
    world = exchanging()
    world.run(0.1)
    number, size = open_request(world)
    world.run(250.0)  # past its patience at the rate assumed of an unknown holder
    assert m.Cancel(number) in [effect.message for effect in world["a"].sent(ev.ToHolder)]
    update = world["b"].updates[1]
    known = world["a"].machine.registry[update]
    data = next(
        bytes(world["b"].blocks[update, chunk])[:size]
        for chunk in range(len(known.held))
        if known.manifest.entries[chunk].size == size
    )
    effects = world["a"].machine.handle(ev.FromHolder(B, m.Piece(number, data)), world.now)
    for drop in effects:
        assert not isinstance(drop, ev.Drop) or "altered" in drop.reason


@pytest.mark.parametrize("data", [b"", b"\x00", b"\xc1" * 100, b"\x93", bytes(20_000)], ids=len)
def test_invalid_gossip_ends_the_connection(data: bytes) -> None:
    world = exchanging()
    assert drops(world["a"].machine.handle(ev.ManifestGossip(B, data), world.now)) == [B]
    world = exchanging()
    assert drops(world["a"].machine.handle(ev.AvailabilityGossip(B, data), world.now)) == [B]


def test_availability_gossip_from_a_peer_without_an_edge_is_ignored() -> None:
    world = exchanging()
    body = m.encode_availability_gossip(m.Availability((m.HeldChunks(UNKNOWN, 1, b"\x80\x00"),)))
    assert world["a"].machine.handle(ev.AvailabilityGossip(PeerId("z"), body), world.now) == []


def test_a_manifest_offered_and_not_given_is_soon_had_from_another() -> None:
    """A peer that gets manifests from several neighbours is sent only announcements by some."""
    world = World("aobc", edges=["ob", "ba", "oc", "ca"])
    world["b"].killed = True  # its streams stay up, and say what the test makes it say
    world.members("aoc")
    world.begin(1, "aoc")
    machine = world["a"].machine
    manifest = world.update("o", 1)
    world.feed("a", ev.FromHolder(B, m.ManifestData(manifest.encode())))
    world.publish("o")  # so c gets it from both
    world.run(1.0)
    world.begin(2, "aoc")
    manifest = world.update("o", 2)
    offer = m.Availability((m.HeldChunks(manifest.update, 2, b"\xff\x80"),))
    world.feed("a", ev.FromHolder(B, offer))
    world.publish("o", 2)
    world.run(HEDGE_AFTER + 0.1)
    assert manifest.update in machine.registry


@pytest.mark.parametrize("claimed", [(), range(9)], ids=["nothing", "everything"])
def test_a_stranger_that_goes_on_talking_holds_up_no_round(claimed: Sequence[int]) -> None:
    """Peers wait for more chunks of a dead member while other members announce some."""
    world = World("abc", rate=5_000.0)
    stranger = PeerId("stranger")
    world.begin(1)
    for name in "abc":
        world.publish(name)
    world.run_until(lambda: "#" in world.picture("c")["a"])
    world.kill("c")
    world.members("ab", dead="c")
    died = world.now
    while not all(1 in world[name].closed for name in "ab"):
        assert world.now < died + 10.0  # the deadline is after 30 s
        for name in "ab":
            world.feed(name, ev.HolderOpened(stranger))
            world.feed(name, ev.FromHolder(stranger, m.Have(world["c"].updates[1], tuple(claimed))))
            world.feed(name, ev.HolderClosed(stranger))
        world.run(0.2)


# --- floods -----------------------------------------------------------------------------------


class Flood:
    """Announcements of updates that do not exist, from b to a, and what a stores of them."""

    def __init__(self, machine: ExchangeMachine) -> None:
        self.machine = machine
        self.asked = 0
        self.rng = random.Random(1)

    def send(self, message: m.Message, now: float) -> None:
        effects = self.machine.handle(ev.FromHolder(B, message), now)
        assert drops(effects) == []
        self.asked += sum(isinstance(effect, ev.ToHolder) for effect in effects)


@pytest.mark.first_level
@pytest.mark.thorough
def test_offers_of_what_does_not_exist_stay_small_and_block_nobody() -> None:
    world = World("abc", edges=["ab", "ac"], gossip=False)
    world.begin(1)
    flood = Flood(world["a"].machine)
    tracemalloc.start()
    for _ in range(20_000):
        flood.send(m.Have(flood.rng.randbytes(32), (0, 8)), world.now)
    for _ in range(4):
        garbage = (m.HeldChunks(flood.rng.randbytes(32), 1, b"\xff\x80") for _ in range(4096))
        flood.send(m.Availability(tuple(garbage)), world.now)
    kept, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert flood.asked <= 16
    assert kept < 3 << 20
    for name in "ac":
        world.publish(name)
    world.members("ac", dead="b")
    world.run_until(lambda: 1 in world["a"].closed)  # an honest neighbour is heard all the same
    assert {count[0] for count in world["a"].counts(1)} == {"a", "c"}


@pytest.mark.first_level
@pytest.mark.thorough
def test_announcements_that_are_withdrawn_do_not_accumulate() -> None:
    world = exchanging()
    flood = Flood(world["a"].machine)
    tracemalloc.start()
    for _ in range(5_000):
        update = flood.rng.randbytes(32)
        flood.send(m.Availability((m.HeldChunks(update, 1, b"\xff\x80"),)), world.now)
        flood.send(m.NoManifest(update), world.now)
    kept, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert kept < 1 << 18


@pytest.mark.parametrize("is_former", [True, False])
def test_the_update_of_a_peer_that_has_left_counts_only_if_it_was_a_member(is_former) -> None:
    world = exchanging()
    machine = world["a"].machine
    world.add("z")
    manifest = world.update("z", 1)
    machine.handle(ev.ManifestGossip(B, manifest.encode()), world.now)
    left = frozenset("z")
    former = left if is_former else frozenset()
    machine.handle(ev.RosterUpdated(machine.live, frozenset(), left, former=former), world.now)
    assert (manifest.update in machine.registry) == is_former


def test_strangers_manifests_do_not_add_up() -> None:
    world = exchanging()
    machine = world["a"].machine
    for number in range(3 * MAX_PARKED_MANIFESTS):
        stranger = f"z{number}"
        world.add(stranger)
        manifest = world.update(stranger, 1)
        assert drops(machine.handle(ev.ManifestGossip(B, manifest.encode()), world.now)) == []
    assert len(list(machine.registry)) <= 2
    world.members([f"z{number}" for number in range(3 * MAX_PARKED_MANIFESTS)])
    assert len(list(machine.registry)) <= 2 + MAX_PARKED_MANIFESTS


def test_requests_never_answered_tie_up_neither_blocks_nor_memory() -> None:
    world = World("abc", gossip=True)
    world["b"].killed = True  # but its streams stay up: it takes requests and is silent
    world.begin(1)
    world.publish("c")
    manifest = world.update("b", 1)
    world.feed("a", ev.FromHolder(B, m.ManifestData(manifest.encode())))
    everything = m.Availability((m.HeldChunks(world["c"].updates[1], 1, b"\xff\x80"),))
    world.feed("a", ev.FromHolder(B, everything))
    world.publish("a")
    world.members("ac", dead="b")
    world.run_until(lambda: 1 in world["a"].closed)
    counted = {str(count[0]): len(count[3]) for count in world["a"].counts(1)}
    assert counted == {"a": 9, "c": 9}
    for round in range(2, 30):
        world.run(20.0)
        sent = [e for e in world["a"].sent(ev.ToHolder) if e.peer == B]
        assert len(sent) < 400, round


def hostile() -> st.SearchStrategy[m.Message]:
    # a and b stand for the updates of those peers, whose ids the test puts in.
    updates = st.sampled_from([b"a" * 32, b"b" * 32, UNKNOWN])
    numbers = st.integers(0, 12) | st.just(0xFFFFFFFF)
    chunks = st.integers(0, 10) | st.just(0xFFFF)
    bits = st.binary(min_size=2, max_size=2) | st.just(b"\xff\x80")
    items = st.builds(m.HeldChunks, updates, st.integers(1, 5), bits, st.integers(0, 3))
    return st.one_of(
        st.builds(m.Ping, numbers),
        st.builds(m.Pong, numbers),
        st.builds(m.Have, updates, st.lists(chunks, max_size=4).map(tuple)),
        st.builds(m.Availability, st.lists(items, max_size=3).map(tuple)),
        st.builds(m.GetManifest, updates),
        st.builds(m.ManifestData, st.binary(max_size=40)),
        st.builds(m.NoManifest, updates),
        st.builds(m.Request, numbers, updates, chunks, chunks, st.integers(1, 9)),
        st.builds(m.StandingRequest, numbers),
        st.builds(m.GetSeals, numbers, numbers),
        st.builds(m.Seals, st.binary(max_size=9), numbers),
        st.builds(m.Cancel, numbers),
        st.builds(m.Reject, numbers, st.integers(0, 3)),
        st.builds(m.Piece, numbers, st.sampled_from([1, 72, 128, 256, 328]).map(bytes)),
    )


def with_real_updates(world: World, message: m.Message) -> m.Message:
    names = {b"a" * 32: world["a"].updates[1], b"b" * 32: world["b"].updates[1]}
    if isinstance(message, m.Availability):
        items = [
            m.HeldChunks(names.get(i.update, i.update), i.round, i.chunks, i.counted_in)
            for i in message.updates
        ]
        return m.Availability(tuple(items))
    if isinstance(message, (m.Have, m.Request, m.GetManifest, m.NoManifest)):
        fields = {name: getattr(message, name) for name in message.__struct_fields__}
        return type(message)(**{**fields, "update": names.get(message.update, message.update)})
    return message


@pytest.mark.thorough
@settings(max_examples=scaled(80), suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(st.booleans(), hostile(), st.floats(0, 20)), max_size=40))
@pytest.mark.parametrize("mode", ["swarm", "independent"])
def test_nothing_that_a_peer_sends_raises_or_is_stored(
    mode: str, script: list[tuple[bool, m.Message, float]]
) -> None:
    world = exchanging(mode=mode)
    world.run(0.1)
    machine, now = world["a"].machine, world.now
    for asks, message, pause in script:
        kind = ev.FromFetcher if asks else ev.FromHolder
        effects = machine.handle(kind(B, with_real_updates(world, message)), now)
        if drops(effects):
            effects += machine.handle(ev.HolderOpened(B), now)
            effects += machine.handle(ev.FetcherOpened(B), now)
        now += pause
        effects += machine.handle(ev.Tick(), now)
        assert not any(isinstance(effect, ev.StoreBlocks) for effect in effects)
        check_picker(machine.picker)
        machine.next_wakeup(now)
