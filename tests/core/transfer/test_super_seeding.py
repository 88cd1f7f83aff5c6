"""With a slow uplink, requests are deferred for chunks that other peers can send."""

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.super_seeding import (
    MAX_DEFERRALS,
    Chunk,
    SuperSeeding,
    SuperSeedingPolicy,
    UplinkRate,
)

OWN, OTHERS, NEXT = b"own", b"others", b"next"
ME, A, B, C, D = (PeerId(name) for name in ("me", "a", "b", "c", "d"))
SIZE = 10_000  # bytes of the peer's own update
POLICY = SuperSeedingPolicy(
    slow_uplink_seconds=10.0, in_transit_seconds=20.0, defer_seconds=10.0, remembered_seconds=60.0
)


class Scene:
    """A peer that sent chunk 0 of its own update to A: a tenth of the update in 5 seconds."""

    def __init__(self, chunks: int) -> None:
        self.here = {A, B, C, D}
        self.relays = {A, B, C, D}
        self.seeding = SuperSeeding(
            POLICY, self.here, lambda peer: peer in self.relays, {OWN: ME, OTHERS: C}.get
        )
        self.seeding.start(OWN, range(chunks), SIZE, 0.0, has_stripes=False)
        self.seeding.record_upload(A, (OWN, 0), 0.0)
        self.carry(SIZE // 10, 0.0, 5.0)

    def carry(self, nbytes: int, begins: float, ends: float) -> None:
        self.seeding.uplink_rate.piece_started(begins)
        self.seeding.uplink_rate.piece_finished(nbytes, ends)

    def defers(self, peer: PeerId, chunk: Chunk, now: float = 5.0) -> bool:
        return self.seeding.should_defer(peer, chunk, now)


def test_new_chunks_are_sent_first() -> None:
    scene = Scene(chunks=3)
    assert not scene.defers(B, (OWN, 1))
    assert scene.defers(B, (OWN, 0))
    assert scene.defers(B, (OTHERS, 0))


def test_new_chunks_go_to_fetchers_that_relay_them() -> None:
    scene = Scene(chunks=3)
    scene.relays = {C}
    assert scene.defers(B, (OWN, 1))
    assert not scene.defers(C, (OWN, 1))


def test_a_fetcher_gets_the_rest_of_a_chunk() -> None:
    scene = Scene(chunks=3)
    scene.relays = set()
    assert not scene.defers(A, (OWN, 0))


def test_the_only_fetcher_of_a_chunk_gets_the_rest_however_late() -> None:
    scene = Scene(chunks=3)
    scene.seeding.record_upload(B, (OWN, 1), 15.0)
    assert not scene.defers(A, (OWN, 0), now=30.0)
    assert scene.defers(C, (OWN, 0), now=30.0)


def test_a_fetcher_that_reconnects_does_not_keep_others_waiting() -> None:
    scene = Scene(chunks=3)
    for now in (10.0, 19.0):
        scene.seeding.remove_peer(A)
        scene.seeding.record_upload(A, (OWN, 0), now)
    assert not scene.defers(B, (OTHERS, 0), now=20.0)


def test_chunks_of_an_owner_that_left_are_sent() -> None:
    scene = Scene(chunks=3)
    scene.here.remove(C)
    assert not scene.defers(B, (OTHERS, 0))


def test_after_the_own_update_only_chunks_in_transit_are_deferred() -> None:
    scene = Scene(chunks=2)
    scene.seeding.record_upload(B, (OWN, 1), 5.0)
    assert not scene.defers(C, (OTHERS, 0))
    assert scene.defers(C, (OWN, 1))
    assert not scene.defers(C, (OWN, 1), now=25.0)  # a fetcher that takes so long will not relay it
    scene.here.remove(B)
    assert not scene.defers(C, (OWN, 1))


def test_chunks_that_nobody_requests_are_not_waited_for() -> None:
    """Some peers want only a part of an update."""
    scene = Scene(chunks=3)
    assert scene.defers(B, (OTHERS, 0), now=19.0)
    assert not scene.defers(B, (OTHERS, 0), now=20.0)


def test_a_fast_uplink_defers_nothing() -> None:
    scene = Scene(chunks=3)
    scene.carry(SIZE, 5.0, 6.0)
    assert not scene.defers(B, (OTHERS, 0), now=6.0)
    assert not scene.defers(B, (OWN, 0), now=6.0)


def test_super_seeding_starts_again_with_the_next_update() -> None:
    scene = Scene(chunks=1)
    scene.seeding.start(NEXT, range(2), SIZE, 50.0, has_stripes=False)
    assert not scene.defers(B, (OTHERS, 0), now=50.0)  # the peer may be on another network by now
    scene.carry(SIZE // 10, 50.0, 55.0)
    assert scene.defers(B, (OTHERS, 0), now=55.0)


def test_chunks_are_new_again_when_their_only_fetcher_left() -> None:
    scene = Scene(chunks=3)
    for peer in (B, C):
        scene.seeding.record_upload(peer, (OWN, 1), 5.0)
    scene.seeding.record_upload(C, (OWN, 2), 5.0)
    assert not scene.defers(B, (OTHERS, 0))  # all of its own update was sent
    for peer in (A, B):
        scene.here.remove(peer)
        scene.seeding.remove_peer(peer)
    assert scene.defers(D, (OTHERS, 0))
    assert scene.defers(D, (OWN, 1))  # C has it
    assert not scene.defers(D, (OWN, 0))


def test_the_uplink_rate_is_that_of_the_best_second_of_sending() -> None:
    rate = UplinkRate()
    rate.piece_started(0.0)
    rate.piece_finished(100, 0.5)
    assert rate.best == 0.0  # not measured yet
    rate.piece_started(100.0)
    rate.piece_started(100.0)
    rate.piece_finished(100, 100.5)
    assert rate.best == 200.0
    rate.piece_finished(100, 110.0)  # to a slow fetcher
    assert rate.best == 200.0
    rate.piece_started(200.0)
    rate.piece_aborted()
    rate.reset(250.0)
    assert rate.best == 0.0
    rate.piece_started(300.0)
    rate.piece_finished(1000, 301.0)
    assert rate.best == 1000.0


def test_a_repeated_request_is_served_later() -> None:
    seeding = Scene(chunks=3).seeding
    assert seeding.try_defer(B, (OWN, 0), 5.0)
    assert seeding.try_defer(B, (OWN, 0), 14.0)
    assert not seeding.try_defer(B, (OWN, 0), 15.0)
    assert not seeding.try_defer(B, (OWN, 0), 60.0)  # the request waited in the queue
    assert seeding.try_defer(C, (OWN, 0), 15.0)


def test_the_number_of_deferrals_is_limited() -> None:
    seeding = Scene(chunks=3).seeding
    assert all(seeding.try_defer(B, (OTHERS, k), 5.0) for k in range(MAX_DEFERRALS))
    assert not seeding.try_defer(B, (OTHERS, MAX_DEFERRALS), 5.0)
    assert seeding.try_defer(C, (OTHERS, MAX_DEFERRALS), 5.0)
    assert seeding.try_defer(B, (OTHERS, MAX_DEFERRALS), 65.0)  # the other deferrals have expired


def test_deferrals_end_when_a_fetcher_leaves() -> None:
    seeding = Scene(chunks=3).seeding
    assert seeding.try_defer(B, (OWN, 0), 5.0)
    seeding.remove_peer(B)
    assert seeding.try_defer(B, (OWN, 0), 15.0)
