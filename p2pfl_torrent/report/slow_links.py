"""Finds the links that slowed down the exchange of a round, as opposed to slow training.

If an exchange ended before everything had arrived, the slow link is that of the peer that sent or
should have received most of the missing data. If everything arrived, the time after all updates had
been announced matters: a peer that needs much longer than most receives slowly. If most peers need
long, and the chunks of one member arrive last at the others, that member sends slowly.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median, median_low

from p2pfl_torrent.report.run_summary import PeerRound, RunSummary

SENT, RECEIVED = "sent", "received"

MIN_RATIO = 2.0  # a slow peer needs at least this many times as long as most peers,
MIN_EXTRA_SECONDS = 1.0  # and so many seconds more
MIN_TIME_SHARE = 0.05  # ignore links that cost less than this share of the time of all exchanges
LAST_SHARE = 2 / 3  # share of the peers at which a slow sender's chunks arrive last
OUTLIER_RATIO = 2.0  # an estimate above this multiple of the median decides no advice
MIN_PEERS = 3  # fewest peers to compare: of two, either could be the slow one
BLAMED_SHARE = 0.5  # one link is to blame for more than this share of a round's missing data
MIN_ANNOUNCED_SHARE = (
    0.25  # share of the exchange that an update needs; if announced later, no link is slow
)

SlowLinkInRound = tuple[str, str, float, Sequence[PeerRound]]
"""A slow link in one round: its peer, its direction, the lost time, and the peers that waited."""


@dataclass(slots=True)
class SlowLink:
    """A peer's link that slowed down rounds.

    Attributes:
        peer: its PeerId; empty if no single link explains why exchanges ended too early.
        rounds: the affected rounds, with the direction in which the link was slow.
        lost_seconds: the additional time that each of them took.
        cut_rounds: the rounds whose exchange ended before everything had arrived.
        rates: measured bytes per second, by direction.
        needed_seconds: the seconds that each exchange that was cut short would have needed.
        seconds_allowed: the seconds until the deadline; 0 if not known.
    """

    peer: str
    rounds: dict[int, str] = field(default_factory=dict)
    lost_seconds: list[float] = field(default_factory=list)
    cut_rounds: list[int] = field(default_factory=list)
    rates: dict[str, list[float]] = field(default_factory=dict)
    needed_seconds: list[float] = field(default_factory=list)
    seconds_allowed: float = 0.0

    @property
    def usual_need(self) -> float:
        """The largest of ``needed_seconds``, without outliers such as a stalled download."""
        limit = OUTLIER_RATIO * median_low(self.needed_seconds)
        return max(seconds for seconds in self.needed_seconds if seconds <= limit)

    def add(
        self, round: int, direction: str, extra_seconds: float, waiting: Sequence[PeerRound]
    ) -> None:
        """Add an affected round."""
        self.rounds[round] = direction
        self.lost_seconds.append(extra_seconds)
        if any(was_cut_short(done) for done in waiting):
            self.cut_rounds.append(round)
        rates = [
            done.owner_rates.get(self.peer) if direction == SENT else done.late_rate
            for done in waiting
        ]
        self.rates.setdefault(direction, []).extend(filter(None, rates))
        self.needed_seconds.extend(
            filter(None, map(seconds_needed, filter(was_cut_short, waiting)))
        )
        self.seconds_allowed = max(
            self.seconds_allowed, *(done.seconds_allowed or 0.0 for done in waiting)
        )


def slow_links(run: RunSummary) -> list[SlowLink]:
    """Return the links that cost rounds time or parts of updates, the worst first."""
    ids = {peer.label: peer.peer for peer in run.peers.values()}
    links: dict[str, SlowLink] = {}
    exchange_total = 0.0
    for number, by_peer in run.rounds():
        together = {
            ids[label]: done
            for label, done in by_peer.items()
            if not done.is_alone and not done.report.late
        }
        exchange_total += max(
            (done.averaging_started - done.exchange_started for done in together.values()),
            default=0.0,
        )
        is_cut = any(map(was_cut_short, together.values()))
        found = _find_cause_of_missing_data(together) if is_cut else _find_slow_links(together)
        for peer, direction, longer, waiting in found:
            links.setdefault(peer, SlowLink(peer)).add(number, direction, longer, waiting)
    relevant = [
        link
        for link in links.values()
        if link.cut_rounds or sum(link.lost_seconds) > MIN_TIME_SHARE * exchange_total
    ]
    return sorted(relevant, key=lambda link: (-len(link.cut_rounds), -sum(link.lost_seconds)))


def slowest_uplink(run: RunSummary) -> tuple[str, float] | None:
    """Return the PeerId and the bit/s of the slowest timed uplink, unless all are alike.

    Where members average for each other, all wait equally long for it, so ``slow_links`` misses it.
    """
    rates = {
        peer.peer: median(peer.uplinks.values()) for peer in run.peers.values() if peer.uplinks
    }
    if not rates:
        return None
    slowest = min(rates, key=rates.__getitem__)
    is_alike = len(rates) > 1 and max(rates.values()) < MIN_RATIO * rates[slowest]
    return None if is_alike else (slowest, rates[slowest])


def _find_cause_of_missing_data(by_peer: Mapping[str, PeerRound]) -> Iterator[SlowLinkInRound]:
    """Find the link to blame for missing data; its peer is empty if data is missing everywhere."""
    missing = {
        (own.owner, receiver): 1 - own.completeness
        for receiver, done in by_peer.items()
        if was_cut_short(done)
        for own in done.incomplete_owners
        if own.status == "partial"
    }
    sent: defaultdict[str, float] = defaultdict(float)
    received: defaultdict[str, float] = defaultdict(float)
    for (owner, receiver), share in missing.items():
        sent[owner] += share
        received[receiver] += share
    cut = [done for done in by_peer.values() if was_cut_short(done)]
    peer = max((*sent, *received), key=lambda peer: sent[peer] + received[peer], default="")
    explained = sent[peer] + received[peer]
    if len(missing) > 1 and explained > BLAMED_SHARE * sum(missing.values()):
        if sent[peer] < received[peer]:
            yield peer, RECEIVED, 0.0, [by_peer[peer]]
        elif any(
            done.averaging_started - done.all_announced
            >= MIN_ANNOUNCED_SHARE * (done.seconds_allowed or 0)
            for done in cut
        ):
            yield peer, SENT, 0.0, cut
    elif 2 * len(cut) > len(by_peer) >= MIN_PEERS:
        isolated = _find_isolated_peer(by_peer)
        yield isolated, RECEIVED, 0.0, [by_peer[isolated]] if isolated else cut


def _find_isolated_peer(by_peer: Mapping[str, PeerRound]) -> str:
    """Return the peer that lacks updates while the others lack only its own; empty if none does.

    Its link is then so full that even the announcement of its update has not come through.
    """
    gaps = [
        {own.owner, receiver}
        for receiver, done in by_peer.items()
        for own in done.incomplete_owners
        if own.status in ("partial", "missing")
    ]
    involved = (peer for peer in by_peer if all(peer in gap for gap in gaps))
    return next((peer for peer in involved if gaps and was_cut_short(by_peer[peer])), "")


def _find_slow_links(by_peer: Mapping[str, PeerRound]) -> Iterator[SlowLinkInRound]:
    """Find the links that slowed down a round in which everything arrived."""
    statuses = {own.status for done in by_peer.values() for own in done.report.owners}
    if len(by_peer) < MIN_PEERS or "missing" in statuses:  # then the peers waited for training
        return
    waits = {peer: done.averaging_started - done.all_announced for peer, done in by_peer.items()}
    usual = median_low(waits.values())
    slow = [peer for peer, wait in waits.items() if wait >= MIN_RATIO * usual + MIN_EXTRA_SECONDS]
    for peer in slow:
        yield peer, RECEIVED, waits[peer] - usual, [by_peer[peer]]
    last = Counter(done.last_owner for done in by_peer.values() if done.last_owner)
    for owner, times in () if slow else last.most_common(1):
        others = [peer for peer in by_peer if peer != owner]
        usual, own = median(waits[peer] for peer in others), waits.get(owner, 0.0)
        if times < LAST_SHARE * len(others):
            continue
        if usual >= MIN_RATIO * own + MIN_EXTRA_SECONDS:
            yield owner, SENT, usual - own, [by_peer[peer] for peer in others]
        elif own >= usual + MIN_EXTRA_SECONDS:
            # A link that is slow both ways makes everybody wait, so no ratio stands out. But with
            # equal links, the owner whose chunks arrive last would have waited least.
            yield owner, RECEIVED, own - usual, [by_peer[owner]]


def was_cut_short(done: PeerRound) -> bool:
    """Whether an exchange ended before everything had arrived."""
    return done.report.closed_by == "deadline" and done.report.completeness < 1


def seconds_needed(done: PeerRound) -> float | None:
    """Return the seconds that an exchange that was cut short would have needed."""
    share = done.report.completeness
    if not (done.seconds_allowed and done.late_rate and share):
        return None
    missing = done.report.bytes_payload * (1 / share - 1)
    return done.seconds_allowed + missing / done.late_rate
