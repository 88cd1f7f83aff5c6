"""When a holder announces new chunks and manifests to its fetchers."""

import math
from itertools import pairwise, permutations

import pytest

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.announcer import (
    BY_DURATION,
    BY_FETCHERS,
    BY_TIMERS,
    FLUSH_INTERVAL,
    MAX_TIMER_DELAY,
    QUIET_SECONDS,
    Announcer,
)
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import (
    Availability,
    Delivery,
    Have,
    HeldChunks,
    ManifestData,
)
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry
from tests.core.swarm_world import World


class Holder:
    """A holder that receives chunks of updates, and its connected fetchers."""

    def __init__(self, *fetchers: str) -> None:
        self.world = World("abcdefgh")
        self.chunks = len(self.world.layout.chunks)
        self.registry = UpdateRegistry(self.chunks, 0.3)
        self.announced_by_fetchers: dict[tuple[str, UpdateId], Bitfield] = {}
        self.announcer = Announcer(self.registry, self.chunks, self._view)
        for name in fetchers:
            self.announcer.add_fetcher(PeerId(name), 1)

    def _view(self, peer: PeerId, known: KnownUpdate) -> tuple[Bitfield | None, Bitfield]:
        return self.announced_by_fetchers.get((peer, known.manifest.update)), Bitfield.full(
            self.chunks
        )

    def fetcher_announces(self, peer: str, manifest: Manifest, *chunks: int) -> None:
        """Let a fetcher announce chunks itself."""
        self.announced_by_fetchers[peer, manifest.update] = Bitfield.from_indices(
            self.chunks, chunks
        )

    def forwarded_to(self, manifest: Manifest, via: str) -> str:
        """The fetchers to which a manifest from a neighbour is forwarded at once."""
        members = {PeerId(name) for name in "avxyz"}
        known = self.registry[manifest.update]
        return "".join(self.announcer.choose_recipients(known, PeerId(via), members))

    def update(self, owner: str) -> Manifest:
        manifest = self.world.update(owner, 1)
        self.registry.add(manifest, Bitfield(self.chunks))
        return manifest

    def add(self, manifest: Manifest, *chunks: int) -> None:
        for chunk in chunks:
            self.registry.add_chunk(manifest.update, chunk)
            self.announcer.add_chunk(manifest.update, chunk)

    def announcements(self, now: float) -> dict[str, Have | Availability]:
        """What is announced to each fetcher at this time: at most one message each."""
        messages: dict[str, Have | Availability] = {}
        for effect in self.announcer.announce(now):
            assert isinstance(effect, ev.ToFetcher)
            assert isinstance(effect.message, (Have, Availability))
            assert effect.peer not in messages
            messages[effect.peer] = effect.message
        return messages


def test_after_a_pause_a_chunk_is_announced_at_once() -> None:
    holder = Holder("x", "y")
    update = holder.update("a")
    holder.add(update, 1)
    assert holder.announcements(5.0) == dict.fromkeys("xy", Have(update.update, (1,)))
    assert holder.announcements(9.0) == {}


def test_later_chunks_are_announced_together() -> None:
    holder = Holder("x", "y")
    first, second = holder.update("a"), holder.update("b")
    holder.add(first, 0)
    assert holder.announcements(5.0)
    holder.add(first, 1)
    assert holder.announcements(5.01) == {}
    holder.add(first, 2)
    holder.add(second, 0)
    wakeup = holder.announcer.next_wakeup()
    assert 5.01 < wakeup <= 5.0 + BY_FETCHERS.maximum
    message = holder.announcements(wakeup)["x"]
    assert isinstance(message, Availability)
    announced = {
        item.update: Bitfield.from_bytes(item.chunks, holder.chunks) for item in message.updates
    }
    assert {update: list(chunks) for update, chunks in announced.items()} == {
        first.update: [0, 1, 2],
        second.update: [0],
    }
    assert holder.announcer.next_wakeup() == math.inf


def test_with_more_fetchers_announcements_are_less_frequent() -> None:
    wakeups = []
    for number in (1, 4, 100):
        holder = Holder(*(f"f{k}" for k in range(number)))
        update = holder.update("a")
        holder.add(update, 0)
        assert len(holder.announcements(1.0)) == number
        holder.add(update, 1)
        wakeup = holder.announcer.next_wakeup()
        wakeups.append(wakeup - 1.0)
    assert wakeups == sorted(wakeups)
    assert wakeups[0] < wakeups[1] < wakeups[2] <= BY_FETCHERS.maximum


def test_in_a_long_exchange_more_chunks_share_an_announcement() -> None:
    holder = Holder("x")
    update = holder.update("a")
    gaps, now = [], 10.0
    for step in range(500):
        holder.add(update, step % holder.chunks)
        wakeup = holder.announcer.next_wakeup()
        gaps.append(max(0.0, wakeup - now))
        now = max(now, wakeup)
        assert holder.announcements(now)
    assert gaps[1] == pytest.approx(BY_FETCHERS.factor)
    assert gaps[-1] == pytest.approx(BY_DURATION.maximum)
    assert all(late >= early - 1e-9 for early, late in pairwise(gaps[1:]))
    assert all(gap <= max(BY_FETCHERS.factor, (now - 10.0) / 50) for gap in gaps)
    holder.add(update, 0)
    assert holder.announcements(
        now + BY_DURATION.maximum + QUIET_SECONDS
    )  # after a pause, chunks are announced quickly again
    holder.add(update, 1)
    assert holder.announcer.next_wakeup() == pytest.approx(
        now + BY_DURATION.maximum + QUIET_SECONDS + BY_FETCHERS.factor
    )


@pytest.mark.thorough
def test_short_rounds_without_a_pause_stay_short() -> None:
    """The delay depends on the duration of one exchange, not of all of them."""
    world = World("abcde", edges=["ab", "bc", "cd", "de"], gossip=False, latency=0.1, chunks=4)
    seconds = []
    for round in range(1, 17):
        began = world.now
        world.play(round)
        seconds.append(world.now - began)
    assert seconds[-1] < seconds[0]


def test_fetchers_with_enough_to_request_are_told_less_often() -> None:
    holder = Holder("x", "y")
    for owner in "bcdefg":
        update = holder.update(owner)
        for chunk in range(holder.chunks):
            holder.add(update, chunk)
        holder.fetcher_announces("y", update, *range(holder.chunks))
    update = holder.update("a")
    announcements = {"x": 0, "y": 0}
    for step in range(200):
        holder.add(update, step % holder.chunks)
        for peer in holder.announcements(10.0 + step / 20):
            announcements[peer] += 1
    assert announcements["x"] < 0.6 * announcements["y"]


def test_on_a_busy_processor_more_chunks_share_an_announcement() -> None:
    """Fewer messages help all peers on it. One long delay has little effect."""
    holder = Holder("x")
    update = holder.update("a")

    def spacing(now: float) -> float:
        holder.add(update, 0)
        assert holder.announcements(now)
        holder.add(update, 1)
        wakeup = holder.announcer.next_wakeup()
        return wakeup - now

    for _ in range(100):
        holder.announcer.timer_was_late(0.1)
    assert spacing(10.0) == pytest.approx(BY_TIMERS.factor * 0.1, rel=0.01)
    holder.announcer.timer_was_late(60.0)
    assert spacing(20.0) <= BY_TIMERS.factor * MAX_TIMER_DELAY
    for _ in range(100):
        holder.announcer.timer_was_late(0.0)
    assert spacing(30.0) == pytest.approx(BY_FETCHERS.factor, rel=0.1)


def test_deleted_updates_are_not_announced() -> None:
    holder = Holder("x")
    kept, lost, gone = holder.update("a"), holder.update("b"), holder.update("c")
    holder.add(lost, 0)
    holder.registry.remove(lost.update)
    assert holder.announcements(1.0) == {}
    holder.add(kept, 1)
    holder.add(gone, 0)
    holder.registry.remove(gone.update)
    assert holder.announcements(2.0) == {"x": Have(kept.update, (1,))}


def test_chunks_that_a_fetcher_has_are_announced_to_it_late() -> None:
    """It cannot request them. Only a peer that wants to leave waits for the announcement."""
    holder = Holder("x", "y")
    update = holder.update("a")
    holder.add(update, 0)
    assert set(holder.announcements(10.0)) == {"x", "y"}
    holder.fetcher_announces("x", update, 1, 2)
    holder.add(update, 1)
    holder.add(update, 2)
    assert holder.announcements(10.5) == {"y": Have(update.update, (1, 2))}
    assert holder.announcements(10.5 + BY_FETCHERS.maximum) == {}
    assert holder.announcements(10.0 + FLUSH_INTERVAL) == {"x": Have(update.update, (1, 2))}
    for chunk in range(3, holder.chunks):
        holder.fetcher_announces("x", update, *range(chunk + 1))
        holder.add(update, chunk)
    assert "x" in holder.announcements(11.0 + FLUSH_INTERVAL)  # the update is complete, so nothing
    # more will be announced


def test_a_manifest_is_forwarded_at_once_to_members_that_may_need_it() -> None:
    holder = Holder("a", "stranger", "v", "x", "y", "z")
    update = holder.update("a")
    holder.fetcher_announces("z", update)
    assert holder.forwarded_to(update, via="v") == "xy"
    assert set(holder.announcements(1.0)) == {"stranger"}  # a non-member can request it; forwarding
    # to a hundred would be slow


def test_manifests_are_only_announced_to_a_peer_that_gets_them_from_others() -> None:
    """So in later rounds each peer gets each manifest once, and can still request a missing one."""
    holder = Holder("v", "x", "y")
    holder.announcer.duplicate_manifest(PeerId("a"), PeerId("x"))
    assert holder.forwarded_to(holder.update("b"), via="v") == "xy"
    update = holder.update("a")
    assert holder.forwarded_to(update, via="v") == "y"
    nothing = HeldChunks(update.update, 1, Bitfield(holder.chunks).to_bytes())
    assert holder.announcements(FLUSH_INTERVAL) == {"x": Availability((nothing,))}
    holder.announcer.manifest_requested(PeerId("a"), PeerId("x"))  # it had to request the manifest
    assert holder.forwarded_to(update, via="v") == "xy"


def test_every_chunk_is_announced_to_every_neighbour() -> None:
    world = World("abcd", gossip=False)
    world.play()
    world.run(1.0)
    for node, other in permutations(world.peers, 2):
        manifests = [known.manifest for known in node.machine.registry]
        updates = [each.update for each in manifests if each.owner != other.name]
        assert len(updates) == 3
        for update in updates:
            announced = node.machine.downloader.announced_by(other.name, update)
            assert announced is not None
            assert announced.complete


def test_in_a_full_topology_manifests_are_not_forwarded() -> None:
    world = World("abcdef")
    world.play()
    for node in world.peers:
        sent = [one.message for one in node.sent(ev.ToFetcher)]
        assert sum(isinstance(message, ManifestData) for message in sent) == 5


def ring_of_eight() -> World:
    """A ring of eight peers, each connected to the next two."""
    names = "abcdefgh"
    edges = [names[k] + names[(k + step) % 8] for k in range(8) for step in (1, 2)]
    return World(names, edges=edges, gossip=False)


def manifests_sent(world: World, round: int) -> int:
    """Play a round in which every peer gets all updates; returns the number of manifests sent."""
    for node in world.peers:
        node.effects.clear()
    world.play(round)
    assert {len(node.counts(round)) for node in world.peers} == {8}
    sent = [effect.message for node in world.peers for effect in node.sent(ev.ToFetcher)]
    return sum(isinstance(message, ManifestData | Delivery) for message in sent)


@pytest.mark.thorough
def test_from_the_second_round_on_each_peer_gets_a_manifest_once() -> None:
    world = ring_of_eight()
    assert manifests_sent(world, 1) > 8 * 7
    assert manifests_sent(world, 2) == 8 * 7


@pytest.mark.first_level
@pytest.mark.thorough
def test_duplicates_end_again_after_a_peer_had_to_request_a_manifest() -> None:
    """A manifest was late on its usual path. After that, it arrives by two paths for a while."""
    world = ring_of_eight()
    manifests_sent(world, 1)
    for peer in "bcgh":
        world["a"].machine.announcer.manifest_requested(PeerId("e"), PeerId(peer))
    assert manifests_sent(world, 2) > 8 * 7
    manifests_sent(world, 3)
    assert manifests_sent(world, 4) == 8 * 7
