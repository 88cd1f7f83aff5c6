"""The upload queue is limited and fair, and a slow fetcher does not hold up the others."""

import random
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import REJECT_TRY_OTHERS, Reject, Request
from p2pfl_torrent.core.transfer.upload_queue import DECAY_BYTES, UploadPolicy, UploadQueue

PEERS = [PeerId(name) for name in "abcdefgh"]


def request(number: int, chunk: int = 0) -> Request:
    return Request(number, b"u" * 32, chunk, 0, 1)


def queue(**about: float) -> UploadQueue:
    return UploadQueue(UploadPolicy(**about), random.Random(1))  # type: ignore[arg-type]


def serve(uploads: UploadQueue, peer: PeerId, nbytes: int = 1000, now: float = 0.0) -> int:
    """Start and finish a fetcher's next piece; returns the number of the request."""
    found = uploads.next(peer, now)
    assert isinstance(found, Request)
    uploads.finish_upload(peer, nbytes, now)
    return found.number


@pytest.mark.parametrize("slots", [(1, 0), (0, 1), (1, 1), (4, 1), (0, 3)], ids=str)
def test_every_ready_fetcher_gets_a_slot(slots: tuple[int, int]) -> None:
    uploads = queue(upload_slots=slots[0], optimistic_slots=slots[1])
    for peer in PEERS:
        for number in range(5):
            uploads.add(peer, request(number), 0.0)
    served = 0
    while ready := uploads.ready_fetchers(0.0):
        for peer in ready:
            serve(uploads, peer)
            served += 1
    assert served == 5 * len(PEERS)


def test_the_fetcher_that_was_sent_least_comes_first() -> None:
    uploads = queue(upload_slots=1, optimistic_slots=0)
    for peer in PEERS[:3]:
        for number in range(10):
            uploads.add(peer, request(number), 0.0)
    sent = dict.fromkeys(PEERS[:3], 0)
    for _ in range(12):
        (peer,) = uploads.ready_fetchers(0.0)
        serve(uploads, peer, {"a": 1000, "b": 2000, "c": 3000}[peer])
        sent[peer] += {"a": 1000, "b": 2000, "c": 3000}[peer]
    assert max(sent.values()) - min(sent.values()) <= 3000


def test_fetchers_that_upload_more_than_they_get_come_first() -> None:
    received = dict.fromkeys(PEERS[:4], 0)
    policy = UploadPolicy(upload_slots=1, optimistic_slots=0)
    uploads = UploadQueue(policy, random.Random(1), received.__getitem__)
    for number, peer in enumerate(received):
        uploads.add(peer, request(number), 0.0)
        uploads.add(peer, request(number + 10), 0.0)
    received |= zip(PEERS, (10_000, 10_000, 1000, 0), strict=False)
    served = []
    while ready := uploads.ready_fetchers(0.0):
        served += ready
        serve(uploads, ready[0])
    # Peer c has uploaded more only until its first piece, peer d never.
    assert sorted(served[:5]) == ["a", "a", "b", "b", "c"]
    assert sorted(served[5:]) == ["c", "d", "d"]


def test_a_returning_fetcher_gets_no_priority_for_its_pause() -> None:
    """Two fetchers pause while a third is served. Then all three request chunks again."""
    uploads = queue(upload_slots=1, optimistic_slots=0)
    for peer in PEERS[:2]:
        uploads.add(peer, request(0), 0.0)
        serve(uploads, peer)
    for number in range(1, 10):
        uploads.add(PEERS[2], request(number), 0.0)
        serve(uploads, PEERS[2])
    for number in range(10, 13):
        for peer in PEERS[:3]:
            uploads.add(peer, request(number), 9.0)
    served = []
    while ready := uploads.ready_fetchers(9.0):
        served += ready
        serve(uploads, ready[0], now=9.0)
    assert PEERS[2] in served[:5]  # not only after all requests of the others


def slow_uplink(**about: float) -> UploadQueue:
    """A queue that took 4 seconds to send a tenth of its update, in a piece of chunk 0."""
    uploads = queue(**about)
    uploads.start_super_seeding(b"u" * 32, range(3), 10_000, 0.0, has_stripes=False)
    uploads.add(PEERS[0], request(0), 0.0)
    assert uploads.next(PEERS[0], 0.0) is not None
    uploads.finish_upload(PEERS[0], 1000, 4.0)
    return uploads


def test_a_slow_uplink_sends_a_chunk_once_and_defers_other_requests() -> None:
    uploads = slow_uplink()
    uploads.add(PEERS[2], request(9, chunk=2), 4.0)
    for number in range(2):
        uploads.add(PEERS[1], request(number), 4.0)
    uploads.add(PEERS[1], request(2, chunk=1), 4.0)
    for number in range(2):
        assert uploads.next(PEERS[1], 5.0) == Reject(number, REJECT_TRY_OTHERS)
    assert serve(uploads, PEERS[1], now=5.0) == 2


def test_an_uplink_with_nothing_else_to_send_defers_no_request() -> None:
    uploads = slow_uplink(upload_slots=1, optimistic_slots=0, slot_seconds=2.0)
    uploads.add(PEERS[1], request(1), 4.0)
    assert not uploads.should_defer(PEERS[1], request(2), 5.0)
    uploads.add(PEERS[2], request(3, chunk=1), 5.0)
    assert uploads.should_defer(PEERS[1], request(2), 5.0)
    while PEERS[2] not in uploads.ready_fetchers(5.0):
        serve(uploads, PEERS[1], now=5.0)
    assert uploads.next(PEERS[2], 5.0) is not None
    assert uploads.should_defer(PEERS[1], request(4), 6.0)
    uploads.ready_fetchers(7.0)  # the slow piece frees its slot
    assert not uploads.should_defer(PEERS[1], request(4), 7.0)


@pytest.mark.parametrize("has_stripes", [False, True])
def test_new_chunks_go_to_fetchers_that_upload_much_unless_each_has_a_stripe(has_stripes) -> None:
    received = dict.fromkeys(PEERS, 0)
    uploads = UploadQueue(UploadPolicy(), random.Random(1), received.__getitem__)
    uploads.start_super_seeding(b"u" * 32, range(3), 10_000, 0.0, has_stripes=has_stripes)
    uploads.add(PEERS[0], request(0), 0.0)
    assert uploads.next(PEERS[0], 0.0) is not None
    uploads.finish_upload(PEERS[0], 1000, 4.0)
    uploader, other = PEERS[1:3]
    uploads.add(uploader, request(3, chunk=1), 4.0)
    assert not uploads.should_defer(other, request(2, chunk=2), 4.0)  # no waiting fetcher uploads
    # more
    received[uploader] = 10_000
    assert uploads.should_defer(other, request(2, chunk=2), 4.0) != has_stripes
    assert not uploads.should_defer(uploader, request(4, chunk=2), 4.0)


def test_a_deferred_request_does_not_cost_the_fetcher_its_slot() -> None:
    uploads = slow_uplink(upload_slots=0, optimistic_slots=1)
    uploads.add(PEERS[1], request(1), 4.0)
    uploads.add(PEERS[1], request(2, chunk=1), 4.0)
    uploads.add(PEERS[2], request(3, chunk=2), 4.5)
    assert uploads.next(PEERS[1], 5.0) == Reject(1, REJECT_TRY_OTHERS)
    assert uploads.ready_fetchers(5.0) == [PEERS[1]]


def test_an_uploader_keeps_its_priority_after_a_pause() -> None:
    """The uploader has sent ten times as much as it got."""
    received = dict.fromkeys(PEERS, 0)
    policy = UploadPolicy(upload_slots=1, optimistic_slots=0)
    uploads = UploadQueue(policy, random.Random(1), received.__getitem__)
    uploader, greedy, other = PEERS[:3]
    uploads.add(uploader, request(0), 0.0)
    serve(uploads, uploader, 1000)
    received[uploader] = 10_000
    for number in range(1, 60):
        uploads.add(greedy, request(number), 0.0)
        serve(uploads, greedy, 1000)
    uploads.add(other, request(60), 9.0)
    uploads.add(uploader, request(61), 9.0)
    assert uploads.ready_fetchers(9.0) == [uploader]


def test_a_fast_uplink_defers_no_request() -> None:
    uploads = queue()
    uploads.start_super_seeding(b"u" * 32, range(3), 10_000, 0.0, has_stripes=False)
    uploads.add(PEERS[0], request(0), 0.0)
    assert uploads.next(PEERS[0], 0.0) is not None
    uploads.add(PEERS[2], request(1, chunk=1), 0.5)
    assert not uploads.should_defer(PEERS[1], request(2), 0.5)  # while the first piece is being
    # sent
    uploads.finish_upload(PEERS[0], 2000, 1.0)
    assert not uploads.should_defer(PEERS[1], request(2), 5.0)


def test_old_uploads_count_less() -> None:
    uploads = queue(upload_slots=1, optimistic_slots=0)
    uploads.add(PEERS[0], request(0), 0.0)
    serve(uploads, PEERS[0], DECAY_BYTES)
    uploads.add(PEERS[1], request(0), 0.0)
    serve(uploads, PEERS[1], DECAY_BYTES * 3 // 4)  # more than the half that still counts for the
    # other
    for peer in PEERS[:2]:
        uploads.add(peer, request(1), 0.0)
    assert uploads.ready_fetchers(0.0) == [PEERS[0]]


def test_a_fetcher_that_does_not_read_gets_no_slot() -> None:
    uploads = queue()
    *deaf, honest = PEERS
    for peer in deaf:  # their writers are blocked by earlier messages, and they request more
        uploads.set_writing(peer, True)
        uploads.add(peer, request(0), 0.0)
    uploads.add(honest, request(0), 0.0)
    uploads.finish_upload(honest, 10**9, 0.0)
    assert uploads.ready_fetchers(0.0) == [honest]
    assert serve(uploads, honest) == 0
    uploads.set_writing(deaf[0], False)
    assert uploads.ready_fetchers(0.0) == [deaf[0]]


def test_the_queue_of_a_fetcher_is_limited() -> None:
    uploads = queue(max_queued=2)
    assert [uploads.add(PEERS[0], request(number), 0.0) for number in range(3)] == [
        True,
        True,
        False,
    ]
    assert uploads.num_queued(PEERS[0]) == 2
    assert uploads.cancel(PEERS[0], 0)
    assert not uploads.cancel(PEERS[0], 0)
    assert uploads.add(PEERS[0], request(3), 0.0)
    uploads.remove_peer(PEERS[0])
    assert uploads.num_queued(PEERS[0]) == 0


@pytest.mark.thorough
@given(st.integers(0, 2**32), st.integers(1, 4), st.integers(0, 2))
def test_no_fetcher_starves_behind_greedy_ones(seed: int, slots: int, optimistic: int) -> None:
    """Seven fetchers always have requests. The eighth requests one piece, and gets it soon."""
    policy = UploadPolicy(upload_slots=slots, optimistic_slots=optimistic)
    uploads = UploadQueue(policy, random.Random(seed))
    number = 0
    for _ in range(30):
        number = _serve_all(uploads, PEERS[1:], number)
    uploads.add(PEERS[0], request(0), 0.0)
    for _ in range(3 * len(PEERS)):
        number = _serve_all(uploads, PEERS[1:], number)
        if not uploads.num_queued(PEERS[0]):
            return
    raise AssertionError("never served")


def _serve_all(uploads: UploadQueue, greedy: list[PeerId], number: int) -> int:
    for peer in greedy:
        while uploads.num_queued(peer) < 3:
            number += 1
            uploads.add(peer, request(number), 0.0)
    for peer in uploads.ready_fetchers(0.0):
        serve(uploads, peer)
    return number


class UploadMachine(RuleBasedStateMachine):
    """Requests, cancels, pieces and disconnections in any order."""

    def __init__(self) -> None:
        super().__init__()
        self.policy = UploadPolicy(
            upload_slots=2, optimistic_slots=1, max_queued=4, slot_seconds=2.0
        )
        self.uploads = UploadQueue(self.policy, random.Random(0))
        self.now = 0.0
        self.number = 0
        self.waiting: dict[PeerId, list[int]] = {}
        self.sending: dict[PeerId, float] = {}

    @rule(peer=st.sampled_from(PEERS[:6]))
    def ask(self, peer: PeerId) -> None:
        self.number += 1
        accepted = self.uploads.add(peer, request(self.number, self.number % 3), self.now)
        mine = self.waiting.setdefault(peer, [])
        assert accepted == (len(mine) < self.policy.max_queued)
        if accepted:
            mine.append(self.number)

    @rule(peer=st.sampled_from(PEERS[:6]))
    def cancel(self, peer: PeerId) -> None:
        mine = self.waiting.get(peer, [])
        number = mine[-1] if mine else 0
        assert self.uploads.cancel(peer, number) == bool(mine)
        if mine:
            mine.pop()

    @rule(peer=st.sampled_from(PEERS[:6]))
    def take(self, peer: PeerId) -> None:
        ready = peer in self.uploads.ready_fetchers(self.now)
        found = self.uploads.next(peer, self.now)
        assert (found is not None) == ready
        if found is not None:
            assert found.number == self.waiting[peer].pop(0)
            assert peer not in self.sending
        if isinstance(found, Request):
            self.sending[peer] = self.now

    @precondition(lambda self: self.sending)
    @rule(data=st.data(), nbytes=st.integers(0, 1 << 27))
    def finish(self, data: st.DataObject, nbytes: int) -> None:
        peer = data.draw(st.sampled_from(sorted(self.sending)))
        del self.sending[peer]
        self.uploads.finish_upload(peer, nbytes, self.now)

    @rule(peer=st.sampled_from(PEERS[:6]))
    def leave(self, peer: PeerId) -> None:
        self.uploads.remove_peer(peer)
        self.waiting.pop(peer, None)
        self.sending.pop(peer, None)

    @rule(peer=st.sampled_from(PEERS[:6]))
    def write(self, peer: PeerId) -> None:
        """Send a message other than a piece, which takes no time here."""
        self.uploads.set_writing(peer, True)
        assert peer not in self.uploads.ready_fetchers(self.now)
        self.uploads.set_writing(peer, False)

    @rule(seconds=st.floats(0.1, 3.0))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @invariant()
    def holds(self) -> None:
        self.uploads.validate(self.now)
        for peer in PEERS:
            assert self.uploads.num_queued(peer) == len(self.waiting.get(peer, []))
        busy = sum(self.now - since < self.policy.slot_seconds for since in self.sending.values())
        ready = self.uploads.ready_fetchers(self.now)
        idle = [peer for peer, mine in self.waiting.items() if mine and peer not in self.sending]
        assert len(ready) == min(len(idle), max(0, 3 - busy))
        assert set(ready) <= set(idle)


TestUploadMachine = UploadMachine.TestCase


def test_a_narrow_queue_finishes_one_chunk_before_it_begins_another() -> None:
    uploads = queue()
    uploads.set_narrow(10.0)
    for chunk, peer in enumerate(PEERS):
        for number in range(3):
            uploads.add(peer, replace(request(number, chunk), block=number), 0.0)
    order = []
    for second in range(3 * len(PEERS)):
        [peer] = uploads.ready_fetchers(second)
        uploads.next(peer, second)
        assert not uploads.ready_fetchers(second)
        uploads.finish_upload(peer, 1000, second + 1)
        order.append(peer)
    assert order[0::3] == order[1::3] == order[2::3]


@pytest.mark.parametrize(
    ("seconds", "between"), [(0.1, [1, 2, 4, 8]), (0.4, [1] * 15), (3, [1] * 15)]
)
def test_a_narrow_queue_needs_fewer_receipts_while_they_come_quickly(seconds, between) -> None:
    uploads, peer = queue(), PEERS[0]
    uploads.set_narrow(10.0)
    receipts = [-1]
    for number in range(15):
        uploads.add(peer, request(number, number), 0.0)
        uploads.next(peer, 0.0)
        if uploads.needs_receipt(peer, 1000):
            uploads.record_receipt(peer, 1000, seconds)
            receipts.append(number)
        uploads.finish_upload(peer, 1000, 0.0)
    assert [later - earlier for earlier, later in pairwise(receipts)] == between


def test_a_fetcher_that_hangs_loses_the_slot_of_a_narrow_queue() -> None:
    uploads = queue()
    uploads.set_narrow(10.0)
    for peer in PEERS:
        uploads.add(peer, request(0), 0.0)
    uploads.next(uploads.ready_fetchers(0.0)[0], 0.0)
    assert not uploads.ready_fetchers(9.9)
    assert uploads.next_wakeup() == 10.0
    assert len(uploads.ready_fetchers(10.0)) == 1


def test_a_fetcher_that_repeats_a_request_cannot_keep_the_slot_of_a_narrow_queue() -> None:
    uploads = queue()
    uploads.set_narrow(10.0)
    for peer in PEERS:
        for number in range(len(PEERS)):
            uploads.add(peer, request(number), 0.0)
    served = set()
    for second in range(len(PEERS)):
        [peer] = uploads.ready_fetchers(second)
        uploads.next(peer, second)
        uploads.finish_upload(peer, 1000, second + 1)
        served.add(peer)
    assert served == set(PEERS)
