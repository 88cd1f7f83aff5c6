"""Every byte is received once, whatever the peers do."""

from __future__ import annotations

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.range_scheduler import RangeRequest, RangeScheduler

STEP = 10
A, B, C, D = PEERS = tuple(map(PeerId, "abcd"))
peers = st.sampled_from(PEERS)


def test_a_range_returns_to_the_peer_that_had_it_before() -> None:
    """Peer a was asked for the whole file. The others fail in different orders."""
    for order in ((B, C, D), (D, C, B), (B, D, C), (C, D, B)):
        scheduler = RangeScheduler(100_000_000, STEP)
        for peer in PEERS:
            assert scheduler.assign(peer, 0.0) is not None
        for peer in order:
            scheduler.stop_peer(peer, 0.1)
        assert scheduler.add_received(A, 100_000_000, 50.0) == 0
        assert not scheduler.missing


def test_a_small_file_is_requested_again_only_if_the_first_peer_is_slow() -> None:
    scheduler = RangeScheduler(STEP, STEP)
    assert scheduler.assign(A, 0.0) == RangeRequest(0, STEP)
    assert scheduler.assign(B, 0.5) is None
    assert scheduler.assign(B, 5.0) == RangeRequest(0, STEP, replaces=A)
    assert not scheduler.is_sending(A)


class Chaos(RuleBasedStateMachine):
    """Peers send, fail and come back at any time."""

    @initialize(steps=st.integers(1, 60), rest=st.integers(0, STEP - 1))
    def begin(self, steps: int, rest: int) -> None:
        self.size = steps * STEP + rest
        self.scheduler = RangeScheduler(self.size, STEP)
        self.now = 0.0
        self.asked: dict[PeerId, list[int]] = {}  # the next byte that the peer sends, and where its
        # range ends
        self.received: list[int] = []

    @rule(peer=peers, seconds=st.sampled_from([0.0, 0.1, 3.0]))
    def is_idle(self, peer: PeerId, seconds: float) -> None:
        self.now += seconds
        if peer in self.asked:
            return
        assignment = self.scheduler.assign(peer, self.now)
        if assignment is not None:
            self.asked[peer] = [assignment.start, assignment.stop]
            if assignment.replaces is not None:
                del self.asked[assignment.replaces]

    @rule(peer=peers, seconds=st.sampled_from([0.01, 1.0, 30.0]))
    def sends(self, peer: PeerId, seconds: float) -> None:
        self.now += seconds
        if peer not in self.asked:
            return
        offset, stop = self.asked[peer]
        count = min(STEP, stop - offset)
        assert self.scheduler.add_received(peer, count, self.now) == offset
        self.received.extend(range(offset, offset + count))
        self.asked[peer][0] += count
        if not self.scheduler.is_sending(peer):
            del self.asked[peer]

    @rule(peer=peers)
    def fails(self, peer: PeerId) -> None:
        self.scheduler.stop_peer(peer, self.now)
        self.asked.pop(peer, None)

    @invariant()
    def holds(self) -> None:
        if hasattr(self, "scheduler"):
            assert (
                len(self.received) == len(set(self.received)) == self.size - self.scheduler.missing
            )
            assert {peer for peer in PEERS if self.scheduler.is_sending(peer)} == self.asked.keys()

    def teardown(self) -> None:
        """In the end, one working peer is enough."""
        if not hasattr(self, "scheduler"):
            return
        for peer in PEERS:
            self.fails(peer)
        while self.scheduler.missing:
            self.is_idle(A, 0.0)
            self.sends(A, 0.01)
            self.holds()
        parts = sorted((part.start, part.stop) for part in self.scheduler.received_ranges)
        assert [0, *(stop for _, stop in parts)] == [*(start for start, _ in parts), self.size]


TestChaos = Chaos.TestCase
TestChaos.settings = settings(max_examples=200, stateful_step_count=40, deadline=None)
