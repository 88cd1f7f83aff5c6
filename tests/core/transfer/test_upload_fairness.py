"""The upload queue is limited and fair, and no fetcher waits forever."""

import math
import random

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import Request
from p2pfl_torrent.core.transfer.upload_queue import UploadPolicy, UploadQueue
from tests.example_counts import scaled


def request(number: int) -> Request:
    return Request(number, bytes(32), number, 0, 1)


def queue(waiting: str, *, slots: int = 4, optimistic: int = 1, max_queued: int = 64) -> Uploads:
    """A queue in which each letter stands for a request by the peer of that name."""
    return Uploads(UploadPolicy(slots, optimistic, max_queued), waiting)


class Uploads:
    """An upload queue with peers named by letters."""

    def __init__(self, policy: UploadPolicy, waiting: str) -> None:
        self.queue = UploadQueue(policy, random.Random(0))
        self.now = 0.0
        self._numbers = 0
        self.ask(waiting)

    def ask(self, peers: str) -> str:
        """Add a request for each letter; returns the letters of the accepted ones."""
        taken = ""
        for name in peers:
            self._numbers += 1
            taken += name if self.queue.add(PeerId(name), request(self._numbers), self.now) else ""
        return taken

    @property
    def ready(self) -> str:
        return "".join(sorted(self.queue.ready_fetchers(self.now)))

    def start(self, peers: str | None = None) -> str:
        """Start a piece to each of these peers, or all ready ones; returns those with a slot."""
        started = ""
        for name in self.ready if peers is None else peers:
            started += name if self.queue.next(PeerId(name), self.now) else ""
        return started

    def finish(self, peers: str, nbytes: int = 1000) -> None:
        for name in peers:
            self.queue.finish_upload(PeerId(name), nbytes, self.now)


def test_regular_and_optimistic_slots_are_used_at_once() -> None:
    uploads = queue("abcdefgh")
    assert len(uploads.start()) == 5
    assert uploads.start("abcdefgh") == ""
    assert uploads.ready == ""


def test_only_ready_fetchers_get_a_slot() -> None:
    uploads = queue("abcdefgh", slots=2)
    ready = uploads.ready
    assert len(ready) == 3
    assert uploads.ready == ready
    assert uploads.start("".join(set("abcdefgh") - set(ready))) == ""
    assert uploads.start(ready) == ready


def test_a_fetcher_is_answered_in_order_one_piece_at_a_time() -> None:
    uploads = queue("aaa")
    numbers = []
    for _ in range(3):
        answer = uploads.queue.next(PeerId("a"), 0.0)
        assert answer is not None
        numbers.append(answer.number)
        assert uploads.start("a") == ""
        uploads.finish("a")
    assert numbers == [1, 2, 3]
    assert uploads.ready == ""


def test_a_free_slot_goes_to_the_fetcher_that_was_sent_least() -> None:
    uploads = queue("aaaaabbbbbcc", slots=1, optimistic=0)
    order = ""
    while uploads.ready:
        name = uploads.start()
        order += name
        uploads.finish(name, {"a": 3000, "b": 1000, "c": 1000}[name])
    assert order[:7].count("a") == 1
    assert order[:7].count("b") > order[:7].count("a")
    assert order.count("a") == order.count("b") == 5


def test_bytes_are_balanced_while_all_slots_are_in_use() -> None:
    uploads = queue("a" * 40 + "b" * 40 + "c" * 40 + "d" * 40, slots=2, optimistic=0)
    pieces = dict.fromkeys("abcd", 0)
    sending = list(uploads.start())
    for _ in range(60):
        name = sending.pop(0)
        uploads.finish(name, 4000 if name == "a" else 1000)
        pieces[name] += 1
        sending.extend(uploads.start())
    assert pieces["a"] * 3 <= min(pieces["b"], pieces["c"], pieces["d"])


def test_the_optimistic_slot_goes_to_the_longest_waiting() -> None:
    uploads = queue("a", slots=1)
    uploads.finish(uploads.start(), 1_000_000)
    uploads.ask("a")  # it was sent most, but has waited longest
    uploads.ask("bbbb")
    assert uploads.start() == "ab"
    uploads.finish("b", 1)
    uploads.ask("cccc")
    assert uploads.start() == "c"


def test_a_fetcher_without_requests_holds_no_slot() -> None:
    uploads = queue("abc", slots=1, optimistic=0)
    first = uploads.start()
    uploads.finish(first)
    assert uploads.ready not in ("", first)


def test_a_slow_piece_frees_its_slot_and_wakes_once() -> None:
    uploads = queue("ab", slots=1, optimistic=0)
    slow = uploads.start()
    assert uploads.queue.next_wakeup() == 2.0
    uploads.now = 2.0
    fast = uploads.start()
    assert {slow, fast} == {"a", "b"}
    uploads.ask("c")
    assert uploads.queue.next_wakeup() == 4.0  # the slot of the second piece
    # free already
    uploads.ask(slow)
    assert uploads.start(slow) == ""  # its piece is still being sent
    uploads.finish(slow)
    uploads.finish(fast)
    assert uploads.start() in {"c", slow}


def test_no_wakeup_is_needed_if_no_fetcher_waits() -> None:
    uploads = queue("a")
    uploads.start()
    assert uploads.queue.next_wakeup() == math.inf


def test_only_waiting_requests_can_be_cancelled() -> None:
    uploads = queue("aa")
    uploads.start()
    assert not uploads.queue.cancel(PeerId("a"), 1)
    assert uploads.queue.is_queued(PeerId("a"), 2)
    assert uploads.queue.cancel(PeerId("a"), 2)
    assert not uploads.queue.cancel(PeerId("a"), 2)
    assert not uploads.queue.cancel(PeerId("z"), 2)
    uploads.finish("a")
    assert uploads.ready == ""


def test_too_many_requests_of_one_fetcher_are_refused() -> None:
    uploads = queue("", max_queued=3)
    assert uploads.ask("aaaab") == "aaab"
    assert uploads.queue.num_queued(PeerId("a")) == 3


def test_the_first_fetcher_depends_on_the_seed() -> None:
    first = set()
    for seed in range(20):
        chosen = UploadQueue(UploadPolicy(1, 0), random.Random(seed))
        for number, name in enumerate("abcd"):
            chosen.add(PeerId(name), request(number), 0.0)
        first.update(chosen.ready_fetchers(0.0))
    assert first == set("abcd")


NAMES = "abcdefgh"
peers = st.sampled_from(NAMES)
BOUND = 60  # pieces after which every waiting fetcher must have been served


class Fairness(RuleBasedStateMachine):
    """Fetchers connect, request, cancel and disconnect. Pieces finish or take long."""

    @initialize(slots=st.integers(1, 4), optimistic=st.integers(1, 2), seed=st.integers(0, 99))
    def begin(self, slots: int, optimistic: int, seed: int) -> None:
        self.policy = UploadPolicy(slots, optimistic, 5)
        self.queue = UploadQueue(self.policy, random.Random(seed))
        self.now = 0.0
        self.number = 0
        self.asked: dict[str, list[int]] = {}
        self.sending: dict[str, float] = {}
        self.waited: dict[str, int] = {}

    @rule(name=peers, times=st.integers(1, 4))
    def ask(self, name: str, times: int) -> None:
        for _ in range(times):
            self.number += 1
            waiting = self.asked.setdefault(name, [])
            taken = self.queue.add(PeerId(name), request(self.number), self.now)
            assert taken == (len(waiting) < 5)
            if taken:
                waiting.append(self.number)

    @rule(name=peers, which=st.integers(0, 4))
    def cancel(self, name: str, which: int) -> None:
        waiting = self.asked.get(name, [])
        number = waiting[which] if which < len(waiting) else -1
        assert self.queue.cancel(PeerId(name), number) == (number in waiting)
        if number in waiting:
            waiting.remove(number)

    @rule(name=peers)
    def leave(self, name: str) -> None:
        self.queue.remove_peer(PeerId(name))
        self.asked.pop(name, None)
        self.sending.pop(name, None)
        self.waited.pop(name, None)

    @rule()
    def start(self) -> None:
        ready = self.queue.ready_fetchers(self.now)
        for name in NAMES:
            before = self.asked.get(name, [])
            answer = self.queue.next(PeerId(name), self.now)
            if answer is not None:
                assert answer.number == before.pop(0)
                self.sending[name] = self.now
                self.waited.pop(name, None)
            assert (answer is not None) == (name in ready)
        places = self.policy.upload_slots + self.policy.optimistic_slots
        fresh = [name for name, since in self.sending.items() if self.now < since + 2.0]
        assert len(fresh) <= places
        idle = [name for name in NAMES if self.asked.get(name) and name not in self.sending]
        assert not idle or len(fresh) == places

    @rule(nbytes=st.sampled_from([0, 1000, 1 << 20, 80 << 20]), data=st.data())
    def finish(self, nbytes: int, data: st.DataObject) -> None:
        if self.sending:
            self._finish(data.draw(st.sampled_from(sorted(self.sending))), nbytes)

    def _finish(self, name: str, nbytes: int) -> None:
        del self.sending[name]
        self.queue.finish_upload(PeerId(name), nbytes, self.now)
        for other in NAMES:
            if self.asked.get(other) and other not in self.sending:
                self.waited[other] = self.waited.get(other, 0) + 1

    @rule(seconds=st.sampled_from([0.1, 1.0, 3.0]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds

    @rule()
    def keep_going(self) -> None:
        """While pieces finish, every waiting fetcher is served, whatever each was sent before."""
        waiting = {name for name in NAMES if self.asked.get(name) and name not in self.sending}
        for _ in range(BOUND):
            self.start()
            waiting -= set(self.sending)
            if not waiting or not self.sending:
                break
            oldest = min(self.sending, key=lambda name: (self.sending[name], name))
            self._finish(oldest, 1)
            self.ask(oldest, 1)  # it always has another request
            self.now += 0.01
        assert not waiting

    @invariant()
    def holds(self) -> None:
        if hasattr(self, "queue"):
            self.queue.validate(self.now)
            for name in NAMES:
                assert self.queue.num_queued(PeerId(name)) == len(self.asked.get(name, []))


TestFairness = Fairness.TestCase
TestFairness.settings = settings(max_examples=scaled(60), stateful_step_count=40, deadline=None)
