"""Finds the links that slowed down the exchange of a round, as opposed to slow training.

If an exchange ended before everything had arrived, the slow link is that of the peer that sent or
should have received most of the missing data. Otherwise it is that of a peer whose transfers took
far longer than those between the others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from statistics import median_low

from p2pfl_torrent.core.round_report import account_of
from p2pfl_torrent.runlog.page.run_summary import PeerRound, RunSummary

SENT, RECEIVED = "sent", "received"

MIN_RATIO = 2.0  # a slow peer needs at least this many times as long as most peers,
MIN_EXTRA_SECONDS = 1.0  # and so many seconds more
MIN_TIME_SHARE = 0.05  # ignore links that cost less than this share of the time of all exchanges
MIN_PEERS = 3  # fewest peers to compare: of two, either could be the slow one
BLAMED_SHARE = 0.5  # one link is to blame for more than this share of a round's missing data,
STANDING_OUT = 1.25  # if that is this many times as much as at any other link
MIN_ANNOUNCED_SHARE = 0.25  # of the deadline; no link is blamed for an update that had less time
CLOCK_TOLERANCE = 0.1  # seconds

ByPeer = Mapping[str, PeerRound]
"""A round at each PeerId."""


@dataclass(slots=True)
class SlowLink:
    """A peer's link that slowed down rounds.

    Attributes:
        peer: its PeerId; empty if no single link explains why exchanges ended too early.
        rounds: the affected rounds, with the direction in which the link was slow.
        lost_seconds: by how much each complete round would be shorter with a usual link. Links that
            were slow in the same round share its loss, and only all of them together can save it.
        cut_rounds: the rounds whose exchange ended before everything had arrived.
        rates: measured bytes per second, by direction.
    """

    peer: str
    rounds: dict[int, str] = field(default_factory=dict)
    lost_seconds: list[float] = field(default_factory=list)
    cut_rounds: list[int] = field(default_factory=list)
    rates: dict[str, list[float]] = field(default_factory=dict)

    def add(self, round: int, direction: str, by_peer: ByPeer) -> None:
        """Add an affected round."""
        self.rounds[round] = direction
        if direction == SENT:
            rates = [done.owner_rates.get(self.peer) for done in by_peer.values()]
        else:
            rates = [by_peer[self.peer].late_rate] if self.peer else []
        self.rates.setdefault(direction, []).extend(filter(None, rates))


def slow_links(run: RunSummary) -> list[SlowLink]:
    """Return the links that cost rounds time or parts of updates, the worst first."""
    rounds = {
        number: {run.peers[label].peer: done for label, done in by_label.items()}
        for number, by_label in run.rounds()
    }
    links: dict[str, SlowLink] = {}
    lacks_logs = run.lacks_logs
    has_leads = run.mode == "reduce"
    unexplained: dict[int, float] = {}  # the delays of rounds in which no link stands out
    usual_exchanges = []
    exchange_total = 0.0
    for number, by_peer in rounds.items():
        exchange_total += max(done.report.exchange_seconds for done in by_peer.values())
        dead = run.dead_in(number)
        if any(_lacking(done, dead) for done in by_peer.values()):
            for peer, direction in _find_cause_of_missing_data(by_peer, dead, lacks_logs):
                links.setdefault(peer, SlowLink(peer)).add(number, direction, by_peer)
                links[peer].cut_rounds.append(number)
            continue
        together = {
            peer: done
            for peer, done in by_peer.items()
            if not account_of(done.report).is_alone
            and done.report.closed_by in ("complete", "settled")
        }
        if len(together) < MIN_PEERS or dead != run.dead_in(number - 1):  # a death delays it too
            continue
        delay = _delay(together, rounds.get(number + 1, {}))
        slow, usual_exchange = _find_slow_transfers(together, has_leads)
        if not slow:
            unexplained[number] = delay
        elif delay > usual_exchange:
            usual_exchanges.append(usual_exchange)
            for peer, direction in slow.items():
                links.setdefault(peer, SlowLink(peer)).add(number, direction, together)
                links[peer].lost_seconds.append((delay - usual_exchange) / len(slow))
    if has_leads and len(links) == 1 and usual_exchanges:
        [link] = links.values()
        _add_like_rounds(link, unexplained, median_low(usual_exchanges))
    relevant = [
        link
        for link in links.values()
        if link.cut_rounds or sum(link.lost_seconds) > MIN_TIME_SHARE * exchange_total
    ]
    if any(link.peer and link.cut_rounds for link in relevant):
        relevant = [link for link in relevant if link.peer]
    return sorted(relevant, key=lambda link: (-len(link.cut_rounds), -sum(link.lost_seconds)))


def slowest_uplink(run: RunSummary) -> tuple[str, float] | None:
    """Return the PeerId and the bit/s of the slowest timed uplink, unless all are alike.

    Each uplink counts with its best round, since a slow receiver makes it seem slower.
    """
    rates = {peer.peer: max(peer.uplinks.values()) for peer in run.peers.values() if peer.uplinks}
    if not rates or run.lacks_logs:  # each log has only its own uplink
        return None
    slowest = min(rates, key=rates.__getitem__)
    is_alike = len(rates) > 1 and max(rates.values()) < MIN_RATIO * rates[slowest]
    return None if is_alike else (slowest, rates[slowest])


# --- rounds that were cut short ------------------------------------------------------------------


def _lacking(done: PeerRound, dead: Collection[str]) -> dict[str, float]:
    """Return the share of each live owner's update that the deadline has cut off."""
    if done.report.closed_by != "deadline":
        return {}
    return {
        own.owner: 1 - own.completeness
        for own in done.report.owners
        if own.status in ("partial", "missing") and own.owner not in dead
    }


def _find_cause_of_missing_data(
    by_peer: ByPeer, dead: Collection[str], lacks_logs: bool
) -> Iterator[tuple[str, str]]:
    """Yield the peer and the direction to blame; no peer if data is missing everywhere."""
    sent: defaultdict[str, float] = defaultdict(float)
    received: defaultdict[str, float] = defaultdict(float)
    for receiver, done in by_peer.items():
        least = MIN_ANNOUNCED_SHARE * (done.seconds_allowed or 0.0)
        for owner, share in _lacking(done, dead).items():
            if done.awaited_seconds.get(owner, 0.0) > least:
                sent[owner] += share
                received[receiver] += share
    if not sent:
        return
    if lacks_logs and len(by_peer) < MIN_PEERS:
        yield "", RECEIVED  # the link of the sender, of the receiver or of a peer between them
        return
    is_widespread = 2 * len(received) > len(by_peer)
    blame = {peer: sent[peer] + received[peer] for peer in (*sent, *received)}
    worst, second, *_ = sorted(blame, key=blame.__getitem__, reverse=True)
    if blame[worst] > max(BLAMED_SHARE * sum(sent.values()), STANDING_OUT * blame[second]):
        yield worst, RECEIVED if sent[worst] < received[worst] else SENT
    elif is_widespread:
        yield "", RECEIVED


# --- complete rounds -----------------------------------------------------------------------------


def _find_slow_transfers(by_peer: ByPeer, has_leads: bool) -> tuple[dict[str, str], float]:
    """Return the direction of each slow link, and the seconds that the others' exchange needs."""
    sending, receiving = _transfer_times(by_peer)
    if has_leads:  # a peer that leads nothing receives only averages
        waits = _waits(by_peer)
        usual_wait = median_low(waits.values())
        receiving = {peer: max(receiving[peer], waits[peer] - usual_wait) for peer in by_peer}
    times = {peer: max(sending[peer], receiving[peer]) for peer in by_peer}
    least = MIN_RATIO * median_low(times.values()) + MIN_EXTRA_SECONDS
    least = max(least, max(times.values()) / MIN_RATIO)  # the slowest link hides far better ones
    slow = {
        peer: SENT if sending[peer] > receiving[peer] else RECEIVED
        for peer in by_peer
        if times[peer] >= least
    }
    usual_exchange = max(seconds for seconds in times.values() if seconds < least)
    if has_leads:
        usual_exchange *= 2  # the averages take as long as the updates
    return slow, usual_exchange


def _add_like_rounds(link: SlowLink, delays: Mapping[int, float], usual_exchange: float) -> None:
    """Blame a link also for the rounds that took about as long as those in which it stood out.

    If its peer leads or checks chunks, all wait equally long for it.
    """
    least = median_low(link.lost_seconds) / MIN_RATIO
    direction = next(iter(link.rounds.values()))
    for round, delay in delays.items():
        if delay - usual_exchange >= least:
            link.rounds[round] = direction
            link.lost_seconds.append(delay - usual_exchange)


def _delay(by_peer: ByPeer, following: ByPeer) -> float:
    """Return the seconds that a round's exchange has added to the run.

    A peer that trains quickly makes up for a late end before the others need its next update.
    """
    waits = _waits(by_peer)
    training = {p: following[p].training_seconds if p in following else 0.0 for p in by_peer}
    return max(waits[peer] + training[peer] for peer in by_peer) - max(training.values())


def _waits(by_peer: ByPeer) -> dict[str, float]:
    """Return each peer's seconds from the end of all training to the end of its exchange.

    If the clocks disagree, the last announcement stands for the former, though a link delays it.
    """
    trained = max(done.exchange_started for done in by_peer.values())
    first_known = min(done.all_announced for done in by_peer.values())
    has_one_clock = first_known >= trained - CLOCK_TOLERANCE
    return {
        peer: done.averaging_started - (trained if has_one_clock else done.all_announced)
        for peer, done in by_peer.items()
    }


def _transfer_times(by_peer: ByPeer) -> tuple[dict[str, float], dict[str, float]]:
    """Return the median seconds in which each peer's update arrived, and in which it got one."""
    sending: dict[str, list[float]] = {peer: [] for peer in by_peer}
    receiving: dict[str, list[float]] = {peer: [] for peer in by_peer}
    for receiver, done in by_peer.items():
        for own, seconds in zip(done.report.owners, done.transfer_seconds, strict=False):
            if own.owner in by_peer and seconds >= 0:
                sending[own.owner].append(seconds)
                receiving[receiver].append(seconds)
    return (
        {peer: median_low(times or [0.0]) for peer, times in sending.items()},
        {peer: median_low(times or [0.0]) for peer, times in receiving.items()},
    )
