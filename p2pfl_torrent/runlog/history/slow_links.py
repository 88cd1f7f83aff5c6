"""Finds the links that slowed down the exchange of a round, as opposed to slow training.

If an exchange ended before everything had arrived, the suspect is the peer that sent or should have
received most of the missing data. Otherwise it is a peer whose transfers took far longer than those
between the others. Its link is blamed only if it was full.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median, median_low

from p2pfl_torrent import wording
from p2pfl_torrent.core.adaptation.exchange_time import least_timeout, round_seconds
from p2pfl_torrent.core.round_report import TAKEN
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.history.transfers import PeerRound

SENT, RECEIVED = "sent", "received"

MIN_RATIO = 2.0  # a slow peer needs at least this many times as long as most peers,
MIN_EXTRA_SECONDS = 1.0  # and so many seconds more
MIN_TIME_SHARE = 0.05  # ignore links that cost less than this share of the time of all exchanges
MIN_PEERS = 3  # fewest peers to compare: of two, either could be the slow one
BLAMED_SHARE = 0.5  # one link is to blame for more than this share of a round's missing data,
STANDING_OUT = 1.25  # if that is this many times as much as at any other link
MIN_ANNOUNCED_SHARE = 0.25  # of the deadline; no link is blamed for an update that had less time
CLOCK_TOLERANCE = 0.1  # seconds
FLOWING_SHARE = 0.7  # of an exchange, in which data must flow over a full link
LEAST_FLOW = 500.0  # bytes per second; the overhead of heartbeats is less
LEAST_PACE = 0.1  # of an update per exchange; slower data does not count as a flow
MAX_PROCESSOR_SHARE = 0.25  # of a core; a busier peer may be limited by its processor
BUSY_SHARE = 0.75  # of a deadline, over which a link's rate is measured
MIN_RATE_SECONDS = 4.0  # a shorter time would measure buffers
MESSAGES = 1.1  # requests and announcements take a tenth of a slow link
COLLECT_SHARE = 0.65  # the default of ``federate.collect_share``, which logs leave out
MAX_SECONDS = 1000  # below which whole minutes are too coarse for a cost

ByPeer = Mapping[PeerHistory, PeerRound]
"""A round at each peer that has finished it."""


@dataclass(slots=True)
class SlowLink:
    """A peer's link that slowed down rounds.

    Attributes:
        peer: None if no link is known to be the reason why exchanges ended too early.
        rounds: the affected rounds, with the direction in which the link was slow.
        lost_seconds: by how much each complete round would be shorter with a usual link. Links that
            were slow in the same round share its loss, and only all of them together can save it.
        cut_rounds: the rounds whose exchange ended before everything had arrived.
        is_slow_both_ways: whether the other direction was slow too, in a complete round.
    """

    peer: PeerHistory | None
    rounds: dict[int, str] = field(default_factory=dict)
    lost_seconds: list[float] = field(default_factory=list)
    cut_rounds: list[int] = field(default_factory=list)
    is_slow_both_ways: bool = False


def slow_links(run: RunHistory) -> list[SlowLink]:
    """Return the links that cost rounds time or parts of updates, the worst first."""
    rounds = {
        each.number: {run.peers[name]: run.peers[name].rounds[each.number] for name in each.reports}
        for each in run.rounds()
    }
    links: dict[PeerHistory | None, SlowLink] = {}
    unexplained: dict[int, float] = {}  # the delays of rounds in which no link stands out
    usual_exchanges = []
    exchange_total = 0.0
    for number, by_peer in rounds.items():
        exchange_total += max(done.report.exchange_seconds for done in by_peer.values())
        dead = run.dead_in(number)
        if any(_lacking(done, dead) for done in by_peer.values()):
            for cause, direction in _cause_of_missing_data(run, by_peer, dead):
                links.setdefault(cause, SlowLink(cause)).rounds[number] = direction
                links[cause].cut_rounds.append(number)
            continue
        alone = run.round(number).merges.alone
        together = {
            peer: done
            for peer, done in by_peer.items()
            if peer.label not in alone and done.report.closed_by in ("complete", "settled")
        }
        if len(together) < MIN_PEERS or dead != run.dead_in(number - 1):  # a death delays it too
            continue
        delay = _delay(together, rounds.get(number + 1, {}))
        slow, usual_exchange = _slow_transfers(together, has_leads=run.mode == "reduce")
        if not slow:
            unexplained[number] = delay
        elif delay > usual_exchange:
            usual_exchanges.append(usual_exchange)
            for peer, directions in slow.items():
                links.setdefault(peer, SlowLink(peer)).rounds[number] = directions[0]
                links[peer].is_slow_both_ways |= len(directions) > 1
                links[peer].lost_seconds.append((delay - usual_exchange) / len(slow))
    for suspect, link in list(links.items()):
        evidence = (_was_full(suspect, way, rounds[n]) for n, way in link.rounds.items() if suspect)
        if suspect and not any(evidence):
            links.setdefault(None, SlowLink(None)).cut_rounds += links.pop(suspect).cut_rounds
    blamed = [link for link in links.values() if link.peer]
    if run.mode == "reduce" and len(blamed) == 1 and blamed[0].lost_seconds:
        _add_like_rounds(blamed[0], unexplained, median_low(usual_exchanges))
    relevant = [
        link
        for link in (blamed if any(each.cut_rounds for each in blamed) else links.values())
        if link.cut_rounds or sum(link.lost_seconds) > MIN_TIME_SHARE * exchange_total
    ]
    return sorted(relevant, key=lambda link: (-len(link.cut_rounds), -sum(link.lost_seconds)))


def _was_full(suspect: PeerHistory, direction: str, by_peer: ByPeer) -> bool:
    """Whether data has kept flowing over a link during an exchange, while its peer was idle.

    A peer that stalls, or a late update, leaves a pause instead. A sender also counts what its
    system has only buffered, so the receivers' samples decide for an uplink.
    """
    receivers = [peer for peer in by_peer if (peer is suspect) == (direction == RECEIVED)]
    flowing = []  # spans as shares of each receiver's exchange, since the clocks may differ
    for peer in receivers:
        _, _, start, end, *_ = by_peer[peer].phase_times
        if by_peer[peer].awaited_seconds:  # it may also have waited for an update that never came
            start = end - max(by_peer[peer].awaited_seconds.values())
        seconds = end - start
        if seconds < MIN_EXTRA_SECONDS:
            continue
        if suspect.traffic.rate(suspect.traffic.processor, start, end) > MAX_PROCESSOR_SHARE:
            return False
        least = max(LEAST_FLOW, LEAST_PACE * peer.transfers.update_bytes / seconds / len(receivers))
        for before, after in peer.traffic.intervals(start, end):
            is_short = 3 * (after - before) <= seconds  # or a burst would look like a flow
            if is_short and peer.traffic.rate(peer.traffic.bulk, before, after) >= least:
                flowing.append(((before - start) / seconds, (after - start) / seconds))
    covered = reached = 0.0
    for before, after in sorted(flowing):
        covered += max(0.0, min(1.0, after) - max(reached, before))
        reached = max(reached, after)
    return covered >= FLOWING_SHARE


# --- rounds that were cut short ------------------------------------------------------------------


def _lacking(done: PeerRound, dead: Collection[str]) -> dict[str, float]:
    """Return the share of each live owner's update that the deadline has cut off."""
    return {
        own.owner: 1 - own.completeness
        for own in (done.report.owners if done.report.closed_by == "deadline" else ())
        if own.status in ("partial", "missing") and own.owner not in dead
    }


def _cause_of_missing_data(
    run: RunHistory, by_peer: ByPeer, dead: Collection[str]
) -> Iterator[tuple[PeerHistory | None, str]]:
    """Yield the suspect and the direction; no peer if data is missing everywhere."""
    sent: defaultdict[str, float] = defaultdict(float)
    received: defaultdict[str, float] = defaultdict(float)
    for done in by_peer.values():
        for owner, share in _lacking(done, dead).items():
            if done.awaited_seconds.get(owner, 0.0) > MIN_ANNOUNCED_SHARE * done.seconds_allowed:
                sent[owner] += share
                received[done.report.peer] += share
    if not sent:
        yield from ((peer, RECEIVED) for peer, done in by_peer.items() if _has_fallen_behind(done))
        return
    blame = {peer: sent.get(peer, 0) + received.get(peer, 0) for peer in (*sent, *received)}
    worst, second, *_ = sorted(blame, key=blame.__getitem__, reverse=True)
    stands_out = blame[worst] > max(BLAMED_SHARE * sum(sent.values()), STANDING_OUT * blame[second])
    if stands_out and (len(by_peer) >= MIN_PEERS or not run.lacks_logs):
        suspect = run.peers.get(run.labels.get(worst, ""))
        yield suspect, RECEIVED if sent[worst] < received[worst] else SENT
    elif 2 * len(received) > len(by_peer):
        yield None, RECEIVED


def _has_fallen_behind(done: PeerRound) -> bool:
    """Return whether a peer has needed longer than the deadline to download a round's model."""
    return (
        done.report.closed_by == TAKEN and done.report.download_seconds > done.seconds_allowed > 0
    )


def advised_deadline(run: RunHistory, links: Sequence[SlowLink]) -> float | None:
    """Return seconds for ``bittorrent.timeout``; None if the logs allow no estimate.

    There is none for layers, whose size follows the deadline, or for the further steps of groups
    and secure sums.
    """
    blamed = {link.peer for link in links}
    timed = [peer for peer in run.peers.values() if peer.rounds and peer.label not in run.down]
    peers = [peer for peer in run.peers.values() if peer.rounds and blamed & {peer, None}]
    has_layers = any(depth < 1 for each in run.rounds() for depth in each.depths)
    if not (peers and timed) or has_layers or run.has_groups or run.setting("federate.secure_sums"):
        return None
    trainings = [median(done.training_seconds for done in peer.rounds.values()) for peer in timed]
    lag = max(trainings) - median_low(trainings)  # from the deadline's start to the last training
    update_bytes = max(peer.transfers.update_bytes for peer in run.peers.values())
    needs = [_needed_seconds(peer, update_bytes, lag, _first_lag(run, peer)) for peer in peers]
    # The estimate can be too low, but the deadline that was set is known to be.
    return least_timeout(max(*needs, peers[0].transfers.deadline)) if all(needs) else None


def _first_lag(run: RunHistory, peer: PeerHistory) -> float:
    """Return how long after the median peer a peer finished its training of round 1.

    A slow link delays that by the download of the start weights. The delays of later rounds say
    nothing, since a short deadline has caused them.
    """
    if 1 not in peer.rounds:
        return 0.0
    trained = (each.rounds[1].exchange_started for each in run.peers.values() if 1 in each.rounds)
    # Round 1 does not begin before the peer has joined, which limits the harm of a wrong clock.
    return peer.rounds[1].exchange_started - max(median_low(trained), peer.first_event)


def _needed_seconds(peer: PeerHistory, update_bytes: int, lag: float, first_lag: float) -> float:
    """Return the deadline that a peer's link needs; 0 if the link has carried nothing.

    A link that misses a deadline is busy for most of it, so its peaks are its rates. With leads, a
    downlink is busy for less, since averages come only after collecting.

    Args:
        lag, first_lag: as in ``round_seconds``, for a usual round and for round 1.
    """
    has_leads = peer.joined.mode == "reduce"
    window = max(MIN_RATE_SECONDS, BUSY_SHARE * peer.transfers.deadline)
    up = max(peer.traffic.peak(peer.traffic.up, window), peer.uplink)
    down = peer.traffic.peak(peer.traffic.down, window / 2 if has_leads else window)
    if not (up and down):
        return 0.0
    cut = [report for report in peer.reports.values() if report.owners and report.completeness < 1]
    missed = [report for report in peer.reports.values() if report.closed_by == TAKEN]
    sending = update_bytes / up
    if has_leads:
        share = float(peer.joined.settings.get("federate.collect_share", COLLECT_SHARE))
        usual = round_seconds(sending, update_bytes / down if cut else 0.0, share, lag)
        return max(usual, round_seconds(sending, 0.0, share, first_lag)) * MESSAGES
    wanted = [
        report.bytes_payload / report.completeness
        if report.completeness
        else (len(report.owners) - 1) * update_bytes
        for report in cut
    ]
    # A peer that has downloaded a round's model instead has no list of the updates that it lacked.
    wanted += [(report.members - 1) * update_bytes for report in missed]
    usual = round_seconds(sending, median(wanted or [0.0]) / down, None, lag)
    return max(usual, round_seconds(sending, 0.0, None, first_lag)) * MESSAGES


# --- complete rounds -----------------------------------------------------------------------------


def _slow_transfers(
    by_peer: ByPeer, *, has_leads: bool
) -> tuple[dict[PeerHistory, list[str]], float]:
    """Return each slow link's slow directions, the worse first, and the others' exchange time."""
    sent: defaultdict[str, list[float]] = defaultdict(list)
    for done in by_peer.values():
        for own, seconds in zip(done.report.owners, done.transfer_seconds, strict=False):
            sent[own.owner].append(seconds)

    def usual(times: Sequence[float]) -> float:
        return median_low([seconds for seconds in times if seconds >= 0] or [0.0])

    sending = {peer: usual(sent[done.report.peer]) for peer, done in by_peer.items()}
    receiving = {peer: usual(done.transfer_seconds) for peer, done in by_peer.items()}
    if has_leads:  # a peer that leads nothing receives only averages
        waits = _waits(by_peer)
        usual_wait = median_low(waits.values())
        receiving = {peer: max(receiving[peer], waits[peer] - usual_wait) for peer in by_peer}
    times = {peer: max(sending[peer], receiving[peer]) for peer in by_peer}
    least = MIN_RATIO * median_low(times.values()) + MIN_EXTRA_SECONDS
    least = max(least, max(times.values()) / MIN_RATIO)  # the slowest link hides far better ones
    slow = {}
    for peer in (peer for peer in times if times[peer] >= least):
        by_direction = {RECEIVED: receiving[peer], SENT: sending[peer]}
        worse_first = sorted(by_direction, key=by_direction.__getitem__, reverse=True)
        slow[peer] = [way for way in worse_first if by_direction[way] >= least]
    usual_exchange = max(seconds for seconds in times.values() if seconds < least)
    return slow, usual_exchange * (2 if has_leads else 1)  # averages take as long as updates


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


def _waits(by_peer: ByPeer) -> dict[PeerHistory, float]:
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


def lost_seconds(run: RunHistory, links: Sequence[SlowLink]) -> float:
    """Return by how much the rounds would be shorter if these links were like the others.

    That is unknown, and so 0, if a link has cut rounds, or if training overlaps the exchange.
    """
    if run.setting("federate.overlap") or any(link.cut_rounds for link in links):
        return 0.0
    return sum(sum(link.lost_seconds) for link in links)


def describe_links(run: RunHistory, links: Sequence[SlowLink]) -> Iterator[str]:
    """Yield a sentence on the links that have cut rounds, and one on those that delayed rounds."""
    if cutting := [link for link in links if link.cut_rounds]:
        when = wording.in_rounds(number for link in cutting for number in link.cut_rounds)
        advice = "Without a deadline, rounds wait for every update"
        if seconds := advised_deadline(run, cutting):
            advice = f"Set the deadline to {seconds:g} s or more"
        cause = f"{_name_links(cutting)}: the" if cutting[0].peer else "The"
        yield f"{cause} exchange ended too early {when}. {advice}."
    if delaying := [link for link in links if not link.cut_rounds]:
        when = wording.in_rounds(number for link in delaying for number in link.rounds)
        text = f"{_name_links(delaying)} {when}"
        if lost := lost_seconds(run, links):
            longer = f"{lost:.0f} s" if 10 <= lost < MAX_SECONDS else wording.duration(lost)
            text += f", which made the rounds about {longer} longer in all"
        yield f"{text}."


def _name_links(links: Sequence[SlowLink]) -> str:
    names = wording.sorted_names(link.peer.label for link in links if link.peer)
    if len(names) > 1:
        return f"The links of {wording.some_of(names)} were slow"
    ways = set(links[0].rounds.values())
    way = "" if len(ways) > 1 or links[0].is_slow_both_ways else f" when it {ways.pop()}"
    return f"{names[0]}'s link was slow{way}"
