"""How an exchange machine answers single messages, valid and invalid ones."""

import pytest

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.upload_queue import UploadPolicy
from p2pfl_torrent.core.transfer.uploader import Upload
from tests.core.swarm_world import World, exchanging

B = PeerId("b")
UNKNOWN = UpdateId(b"u" * 32)


def ask(
    world: World,
    number: int,
    *,
    chunk: int = 0,
    block: int = 0,
    count: int = 1,
    update: UpdateId | None = None,
) -> list[ev.ExchangeEffect]:
    """Return the answers of a to a request from b."""
    update = update if update is not None else world["a"].updates[1]
    request = m.Request(number, update, chunk, block, count)
    return world["a"].machine.handle(ev.FromFetcher(B, request), world.now)


def reject(number: int, reason: int) -> list[ev.ExchangeEffect]:
    return [ev.ToFetcher(B, m.Reject(number, reason))]


def drops(effects: list[ev.ExchangeEffect]) -> list[PeerId]:
    return [effect.peer for effect in effects if isinstance(effect, ev.Drop)]


def test_a_request_is_answered_by_its_blocks() -> None:
    world = exchanging()
    assert ask(world, 5, chunk=1, block=1, count=2) == []
    upload = world["a"].machine.next_upload(B, world.now)
    size = world["a"].machine.registry[world["a"].updates[1]].manifest.entries[1].size
    assert upload == Upload(B, 5, world["a"].updates[1], 1, 128, size - 128)


def test_a_request_for_an_unknown_update_is_rejected() -> None:
    assert ask(exchanging(), 5, update=UNKNOWN) == reject(5, m.REJECT_GONE)


def test_a_chunk_that_is_not_held_is_rejected() -> None:
    world = exchanging()
    world.run(0.1)
    assert ask(world, 5, update=world["b"].updates[1]) == reject(5, m.REJECT_MISSING)


def test_excess_requests_are_rejected_as_busy_and_repeated_later() -> None:
    policy = ExchangePolicy(uploads=UploadPolicy(max_queued=2))
    world = exchanging(policy=policy)
    answers = [ask(world, number) for number in range(4)]
    assert answers == [[], [], reject(2, m.REJECT_BUSY), reject(3, m.REJECT_BUSY)]
    world = World("ab", policy=policy)
    world.play()
    assert {node.closed[1].closed_by for node in world.peers} == {"complete"}
    world.run(5.0)
    assert world.unanswered() == 0


def test_a_cancelled_request_is_rejected_unless_its_piece_is_being_sent() -> None:
    world = exchanging()
    for number in (5, 6):
        ask(world, number)
    machine = world["a"].machine
    assert isinstance(machine.next_upload(B, world.now), Upload)
    assert machine.handle(ev.FromFetcher(B, m.Cancel(5)), world.now) == []
    cancel = ev.FromFetcher(B, m.Cancel(6))
    assert machine.handle(cancel, world.now) == reject(6, m.REJECT_CANCELLED)
    assert machine.handle(cancel, world.now) == []  # answered once
    machine.uploader.finish_upload(B, 128, world.now)
    assert machine.next_upload(B, world.now) is None


def test_deleted_files_are_rejected_as_gone_which_is_no_offence() -> None:
    world = exchanging()
    machine, update = world["a"].machine, world["a"].updates[1]
    ask(world, 5)
    machine.handle(ev.FilesDeleted(frozenset([update])), world.now)
    assert machine.next_upload(B, world.now) == m.Reject(5, m.REJECT_GONE)
    assert ask(world, 6) == reject(6, m.REJECT_GONE)
    assert not machine.registry[update].held.count


def test_a_request_for_an_update_that_is_deleted_meanwhile_blocks_no_slot() -> None:
    world = exchanging()
    machine = world["a"].machine
    own = machine.registry[world["a"].updates[1]]
    ask(world, 5)
    machine.registry.remove(own.manifest.update)
    assert machine.next_upload(B, world.now) == m.Reject(5, m.REJECT_GONE)
    machine.registry.add(own.manifest, own.held)
    ask(world, 6)
    assert isinstance(machine.next_upload(B, world.now), Upload)


def test_requests_on_a_replaced_stream_are_not_answered() -> None:
    world = exchanging()
    ask(world, 5)
    ask(world, 6)
    assert isinstance(world["a"].machine.next_upload(B, world.now), Upload)
    world["a"].machine.handle(ev.FetcherOpened(B), world.now)
    assert world["a"].machine.next_upload(B, world.now) is None
    ask(world, 5)
    assert isinstance(world["a"].machine.next_upload(B, world.now), Upload)


@pytest.mark.parametrize(
    "where",
    [(9, 0, 1), (0, 3, 1), (0, 1, 3), (0, 0, 0xFFFF), (0xFFFF, 0, 1)],
    ids=str,
)
def test_a_request_outside_the_update_ends_the_connection(where: tuple[int, int, int]) -> None:
    chunk, block, count = where
    assert drops(ask(exchanging(), 5, chunk=chunk, block=block, count=count)) == [B]


def test_the_number_of_an_open_request_may_not_be_reused() -> None:
    world = exchanging()
    ask(world, 5)
    assert drops(ask(world, 5)) == [B]


@pytest.mark.parametrize("gossip", [True, False], ids=["gossip", "no gossip"])
@pytest.mark.parametrize("seed", range(4))
def test_every_request_gets_exactly_one_answer(seed: int, gossip: bool) -> None:
    """The simulated network asserts that no request is answered twice."""
    world = World("abcde", seed=seed, rate=4_000.0, gossip=gossip)
    world.begin(1)
    for name in "abcde":
        world.publish(name)
    world.run(0.3 + seed / 10)
    world.unlink("a", "b")
    world.run(0.2)
    world.link("b", "a")
    world.run(30.0)
    assert all(1 in node.closed for node in world.peers)
    assert world.unanswered() == 0


def test_an_own_update_is_accepted_only_in_its_round_and_while_training() -> None:
    world = World("ab")
    manifest = world.update("a", 2)
    with pytest.raises(LocalProtocolError, match="round 2"):
        world.feed("a", ev.UpdateReady(manifest))
    world.begin(2)
    world.feed("a", ev.UpdateReady(manifest))
    with pytest.raises(LocalProtocolError, match="exchanging"):
        world.feed("a", ev.UpdateReady(manifest))


def test_of_a_large_manifest_only_the_header_is_gossiped() -> None:
    slow = ExchangePolicy(gossip_interval=0.0)  # before an edge can have brought a chunk
    world = World("abc", edges=["ab", "bc"], block_size=4, policy=slow)
    world.play()
    for node in world.peers:
        (published,) = node.sent(ev.PublishManifest)
        assert len(published.data) < 512
    assert len({node.counts(1) for node in world.peers}) == 1
    assert len(world["a"].counts(1)) == 3


@pytest.mark.parametrize("seed", range(6))
def test_the_next_wakeup_is_never_in_the_past(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the caller would run in a busy loop."""
    handle = ExchangeMachine.handle
    pauses = []

    def note_pause(machine, event, now):
        effects = handle(machine, event, now)
        if isinstance(event, ev.Tick):
            pauses.append(machine.next_wakeup(now) - now)
        return effects

    monkeypatch.setattr(ExchangeMachine, "handle", note_pause)
    world = World("ab", rate=50.0, seed=seed)
    world.begin(1)
    for name in "ab":
        world.publish(name)
    world.run(23.0)
    assert min(pauses) > 0
    assert sum(pause < 0.015 for pause in pauses) < 30  # a held announcement is checked every 20 ms
    assert world.fed - len(pauses) < 300


def test_a_manifest_that_arrives_before_its_owner_is_a_member_is_used_later() -> None:
    world = exchanging()
    world.add("z")
    manifest = world.update("z", 1)
    world.feed("a", ev.ManifestGossip(B, manifest.encode()))
    assert manifest.update not in world["a"].machine.registry
    world.members("abz")
    assert manifest.update in world["a"].machine.registry


def test_a_holder_announces_everything_again_once_its_disk_has_space() -> None:
    """It has rejected requests meanwhile, and nobody would repeat those."""
    world = exchanging()
    world.run(1.0)
    chunks = tuple(range(len(world.layout.chunks)))
    told = ev.ToFetcher(B, m.Have(world["a"].updates[1], chunks))
    assert told not in world.feed("a", ev.DiskSpaceChanged(has_space=False))
    assert told in world.feed("a", ev.DiskSpaceChanged(has_space=True))
