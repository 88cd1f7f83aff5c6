"""The failure detector: decides when a silent member is probed, and when it is suspected.

Any byte received from a peer proves that it is alive. A watched peer that has been silent for a
while is probed on a new stream. If the probe fails and the peer is still silent, it is suspected.
If the connection to a watched peer broke, it is probed at once, and a failed probe is enough to
suspect it.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from p2pfl_torrent.core.membership.local_health import LocalHealth
from p2pfl_torrent.core.peers import PeerId


@dataclass(frozen=True, slots=True)
class FailureDetectorPolicy:
    """Timeouts and intervals of the failure detector, in seconds.

    Attributes:
        probe_after: silence after which a neighbour is probed. Pings come every second, so two are
            missing by then. This and ``suspect_after`` grow with a longer ``ping_interval``.
        first_contact: replaces ``probe_after`` and ``suspect_after`` for a new neighbour from which
            nothing was received yet. It is still being dialled, and a failed dial is reported as a
            lost edge.
        suspect_after: silence that leads to a suspicion if a probe fails as well.
        probe_timeout: how long a probe may take.
        sync_timeout: how long a synchronisation of member tables may take.
        min_round_trips: all times above are at least this many measured round trips long, because a
            probe dials, does a handshake and sends a request.
        max_timeout: upper bound of the times above, multiplied by this peer's health multiplier.
        confirm_grace: time for the subject to refute, once there are enough witnesses.
        confirm_retry: time after which further members are asked to probe, if there are not enough.
        refute_interval: a peer refutes suspicions at most once in this time.
        sync_joining, sync_started: interval between synchronisations, before and after the start of
            the first round.
        tick: interval at which ``Membership.tick`` is due, unless the swarm is calm.
        calm_after: time without new statements, suspicions and silence, from which it is.
        pause_threshold: a gap between two ticks that shows that this process was paused. The
            silence of other peers then says nothing.
        presumed_dead_after: a pause after which this peer assumes that the others have declared it
            dead. If they have not, it loses its place in the roster and misses a round for nothing.
    """

    probe_after: float = 2.5
    first_contact: float = 10.0
    suspect_after: float = 4.0
    probe_timeout: float = 2.0
    sync_timeout: float = 5.0
    min_round_trips: float = 8.0
    max_timeout: float = 20.0
    confirm_grace: float = 1.0
    confirm_retry: float = 3.0
    refute_interval: float = 0.5
    sync_joining: float = 1.5
    sync_started: float = 5.0
    tick: float = 0.25
    calm_after: float = 7.0
    pause_threshold: float = 1.5
    presumed_dead_after: float = 10.0


MAX_PATIENCE = 8.0  # factor on the allowed silence, for a peer that only other members can reach

PING_INTERVAL = 1.0  # seconds without bytes from a neighbour before it is sent a Ping
MAX_PING_INTERVAL = 4.0
PINGS_PER_SECOND = 10  # to all neighbours together, up to MAX_PING_INTERVAL


def ping_interval(neighbours: int) -> float:
    """Seconds between two pings to a silent neighbour; more for a peer with many neighbours.

    A failure is then noticed only a little later, since one of many neighbours is enough for that.
    """
    return min(MAX_PING_INTERVAL, max(PING_INTERVAL, neighbours / PINGS_PER_SECOND))


@dataclass(slots=True)
class _Watched:
    """When a watched peer last showed that it is alive.

    Attributes:
        since: when it became watched, or its suspicion was refuted.
        was_seen: whether anything was received from it.
        edge_lost: whether the connection broke and nothing was received since.
        next_probe: earliest time of the next probe.
        patience: factor on the allowed silence.
    """

    since: float
    was_seen: bool = False
    edge_lost: bool = False
    next_probe: float = 0.0
    patience: float = 1.0


class FailureDetector:
    """The failure detector of one peer.

    Attributes:
        policy: its timeouts and intervals.
        health: the local health of this peer. Its multiplier extends all timeouts.
    """

    def __init__(self, policy: FailureDetectorPolicy) -> None:
        self.health = LocalHealth()
        self.policy = policy
        self._last_seen: dict[PeerId, float] = {}
        self._round_trips: dict[PeerId, tuple[float, float]] = {}  # mean and deviation
        self._watched: dict[PeerId, _Watched] = {}
        self._probing: set[PeerId] = set()

    def watch(self, peers: Iterable[PeerId], now: float) -> None:
        """Monitor exactly these peers for failure."""
        peers_to_watch = set(peers)
        for peer in self._watched.keys() - peers_to_watch:
            del self._watched[peer]
        for peer in sorted(peers_to_watch - self._watched.keys()):
            self._watched[peer] = _Watched(since=now)

    def is_watched(self, peer: PeerId) -> bool:
        return peer in self._watched

    def nearby(self, peers: Sequence[PeerId]) -> list[PeerId]:
        """Return the peers to which a connection is probably open.

        These are the watched ones or, until there are any, those from which something has arrived.
        """
        return list(filter(self.is_watched, peers)) or [p for p in peers if p in self._last_seen]

    def mark_seen(self, peer: PeerId, now: float, round_trip: float | None = None) -> None:
        """Record that bytes were received from a peer.

        Args:
            round_trip: the measured round trip in seconds, if the bytes are the answer to a ping.
        """
        self._last_seen[peer] = now
        watched = self._watched.get(peer)
        if watched is not None:
            watched.was_seen = True
            watched.edge_lost = False
            watched.patience = 1.0
        if round_trip is not None:
            # A longer one could not extend a timeout further, but would distort the average.
            round_trip = min(round_trip, self.policy.max_timeout / self.policy.min_round_trips)
            mean, deviation = self._round_trips.get(peer, (round_trip, round_trip / 2))
            deviation += (abs(round_trip - mean) - deviation) / 4  # smoothed as in RFC 6298
            mean += (round_trip - mean) / 8
            self._round_trips[peer] = mean, deviation

    def last_seen(self, peer: PeerId) -> float | None:
        """When the last byte was received from a peer; None if none ever was."""
        return self._last_seen.get(peer)

    def seen_since(self, peer: PeerId, time: float) -> bool:
        """Whether anything was received from a peer after a time."""
        return self._last_seen.get(peer, -math.inf) > time

    def edge_lost(self, peer: PeerId) -> bool:
        """Record a broken connection. Returns whether the peer is watched and must be probed."""
        watched = self._watched.get(peer)
        if watched is None:
            return False
        watched.edge_lost = True
        return True

    def record_replaced(self, peer: PeerId, now: float, *, unseen: bool) -> None:
        """Restart the silence of a peer that published a new record, such as a refutation.

        Args:
            unseen: this peer suspected it and has still received nothing from it, but others have.
                It is then suspected later next time.
        """
        watched = self._watched.get(peer)
        if watched is not None:
            watched.since = now
            watched.edge_lost = False
            watched.patience = min(MAX_PATIENCE, watched.patience * (2.0 if unseen else 1.0))

    def process_paused(self, seconds: float, now: float) -> None:
        """Exclude a pause of this process, which ended now, from the silence of all peers."""
        for peer in self._last_seen:
            self._last_seen[peer] = min(now, self._last_seen[peer] + seconds)
        for watched in self._watched.values():
            watched.since = min(now, watched.since + seconds)

    # --- probes --------------------------------------------------------------------------------

    def silence(self, peer: PeerId, now: float) -> float:
        """Seconds since anything was received from a peer, or since its silence restarted."""
        watched = self._watched.get(peer)
        since = watched.since if watched is not None else float("-inf")
        return now - max(since, self._last_seen.get(peer, float("-inf")))

    def peer_timeout(self, seconds: float, peer: PeerId) -> float:
        """Extend a timeout to suit the measured round trip to a peer and this peer's health."""
        by_link = self.policy.min_round_trips * self._round_trip(peer)
        longest = self.scaled_timeout(self.policy.max_timeout)
        return max(seconds, min(max(by_link, self.scaled_timeout(seconds)), longest))

    def scaled_timeout(self, seconds: float) -> float:
        """Multiply a timeout that concerns no single peer by this peer's health multiplier."""
        return seconds * self.health.multiplier

    def probe_timeout(self, peer: PeerId) -> float:
        """How long a probe of this peer may take, in seconds."""
        watched = self._watched.get(peer)
        if watched is not None and not watched.was_seen:  # it may still be being dialled
            return self.peer_timeout(self.policy.first_contact, peer)
        return self.peer_timeout(self.policy.probe_timeout, peer)

    def _round_trip(self, peer: PeerId) -> float:
        """Return a round trip that few measured ones exceed.

        For a peer without measurements it is the median peer's. That includes the delays of this
        peer, which affect all others as well.
        """
        measured = self._round_trips.get(peer)
        if measured is None:
            if not self._round_trips:
                return 0.0
            measured = sorted(self._round_trips.values())[(len(self._round_trips) - 1) // 2]
        mean, deviation = measured
        return mean + 4 * deviation

    def begin_probe(self, peer: PeerId) -> bool:
        """Record the start of a probe. Returns False if another probe of this peer is running."""
        if peer in self._probing:
            return False
        self._probing.add(peer)
        return True

    def end_probe(self, peer: PeerId, now: float) -> None:
        """Record the end of a probe; the next one may start only after a while."""
        self._probing.discard(peer)
        watched = self._watched.get(peer)
        if watched is not None:
            watched.next_probe = now + self.policy.probe_timeout / 2

    def peers_to_probe(self, now: float) -> Iterator[PeerId]:
        """Watched peers that have been silent long enough to be probed."""
        for peer, watched in sorted(self._watched.items()):
            allowed = self._allowed_silence(self.policy.probe_after, peer, watched)
            overdue = self.silence(peer, now) >= allowed or watched.edge_lost
            if overdue and now >= watched.next_probe and peer not in self._probing:
                yield peer

    def should_suspect(self, peer: PeerId, now: float) -> bool:
        """Whether to suspect a peer, now that a probe of it has failed."""
        watched = self._watched.get(peer)
        if watched is None:
            return False
        allowed = self._allowed_silence(self.policy.suspect_after, peer, watched)
        # If this peer is overloaded, edges break and probes fail although the others are alive.
        is_edge_proof = watched.edge_lost and not self.health.is_failing
        return is_edge_proof or self.silence(peer, now) >= allowed

    def silence_before_probe(self, peer: PeerId) -> float:
        """Return how long a neighbour may be silent if its connection has worked so far."""
        return self._allowed_silence(self.policy.probe_after, peer, _Watched(0.0, was_seen=True))

    def silent_peers(self, now: float) -> list[PeerId]:
        """Return the watched peers that have fallen silent for longer than a fast link allows.

        The measured round trip adds no time here, since the other side may have measured a shorter
        one, and then suspects this peer first.
        """
        allowed = self.scaled_timeout(self.policy.probe_after + self._ping_allowance())
        return [
            peer
            for peer, watched in self._watched.items()
            if watched.was_seen and now - self._last_seen[peer] >= allowed
        ]

    def silence_begins(self) -> float:
        """Return when the first watched peer will count as silent, unless bytes arrive from it."""
        times = (self._last_seen.get(peer, -math.inf) for peer in self._watched)
        return min(times, default=math.inf) + self.policy.probe_after + self._ping_allowance()

    def _ping_allowance(self) -> float:
        """Return the extra seconds for rare pings: a live peer can be silent for two intervals."""
        return 2 * (ping_interval(len(self._watched)) - PING_INTERVAL)

    def _allowed_silence(self, usual: float, peer: PeerId, watched: _Watched) -> float:
        """Return how long a peer may be silent, where ``usual`` seconds are allowed to others."""
        usual += self._ping_allowance()
        seconds = usual if watched.was_seen else self.policy.first_contact
        return watched.patience * self.peer_timeout(seconds, peer)
