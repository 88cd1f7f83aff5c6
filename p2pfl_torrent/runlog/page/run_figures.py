"""Computes the times, bytes and shares that both a run's page and a comparison show."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from statistics import median

from p2pfl_torrent.runlog import Sample
from p2pfl_torrent.runlog.page.run_summary import PeerRound, PeerSummary, Received, RunSummary
from p2pfl_torrent.runlog.round_costs import RoundCosts
from p2pfl_torrent.wording import mean

BUSY_SHARE = 0.75  # of a deadline, over which a link's rate is measured
MIN_RATE_SECONDS = 4.0  # a shorter time would measure buffers


def arrived_in_run(run: RunSummary) -> float | None:
    """Return the mean ``RoundReport.arrived`` of all peers and rounds."""
    return mean(share for number, _ in run.reports() for share in run.arrived_shares(number))


def round_costs(run: RunSummary) -> dict[int, RoundCosts]:
    """Return the costs until the end of each round. The last has the bytes for leaving too.

    A round ends at the peers' median, so that a single wrong clock or late peer does not move it.
    """
    rounds = run.rounds()
    if not rounds:
        return {}
    began = _start(run, rounds[0][1].values())
    has_all_bytes = any(peer.received.other for peer in run.peers.values())
    last_rounds = {label: max(peer.rounds, default=0) for label, peer in run.peers.items()}
    received = dict.fromkeys(run.peers, Received())
    costs = {}
    for number, by_peer in rounds:
        is_final = number == rounds[-1][0] and not run.is_running
        for label, peer in run.peers.items():
            if is_final or number > last_rounds[label]:
                received[label] = peer.received
            elif number in peer.received_until:
                received[label] = peer.received_until[number]
        seconds = median(done.ended for done in by_peer.values()) - began
        chunks = sum(each.chunks for each in received.values())
        other = sum(each.other for each in received.values())
        costs[number] = RoundCosts(
            round(seconds, 3), chunks, chunks + other if has_all_bytes else None
        )
    return costs


def _start(run: RunSummary, first_round: Iterable[PeerRound]) -> float:
    """Return when round 1 began. Only the clock of a simulation can tell which peer was first."""
    usual = median(done.phase_times[0] for done in first_round)
    if not run.simulated_time:
        return usual
    starts = (peer.first_training for peer in run.with_correct_clock())
    return min(filter(None, starts), default=usual)


def count_received(peer: PeerSummary, samples: Sequence[Sample]) -> None:
    """Set a peer's ``received`` and ``received_until``, given samples that count over restarts.

    Reports have the exact round of the chunks that they list, but leave out those of updates that
    were not merged. Samples have all bytes, but only at intervals. So samples supply the rest.
    """
    listed = 0
    for number, done in sorted(peer.rounds.items()):
        listed += done.report.bytes_payload + done.report.bytes_duplicate
        peer.received_until[number] = Received(listed)
    peer.received = Received(listed)
    if not samples:
        return
    times = list(accumulate((sample.t for sample in samples), max))  # a clock may be set back
    chunks = [sample.bytes_down for sample in samples]
    other = [max(0, sample.traffic_down.total - sample.bytes_down) for sample in samples]
    unlisted = max(0, chunks[-1] - listed)
    peer.received = Received(listed + unlisted, other[-1])
    extra = 0  # never falls, or a round would seem to have received less than its report lists
    for number, done in sorted(peer.rounds.items()):
        least = peer.received_until[number].chunks
        extra = min(unlisted, max(extra, _interpolate(times, chunks, done.ended) - least))
        peer.received_until[number] = Received(
            least + extra, _interpolate(times, other, done.ended)
        )


def measure_peak_rates(peer: PeerSummary, samples: Sequence[Sample]) -> None:
    """Set a peer's ``peak_up`` and ``peak_down``.

    A link that misses a deadline is busy for most of it, so these are then the link's rates.
    In the mode ``reduce``, a downlink is busy for less, since averages come only after collecting.
    """
    window = max(MIN_RATE_SECONDS, BUSY_SHARE * peer.deadline)
    times = list(accumulate((sample.t for sample in samples), max))

    def peak(counts: Sequence[int], window: float) -> float:
        ends = (_interpolate(times, counts, start + window) for start in times)
        return (
            max((end - start for start, end in zip(counts, ends, strict=True)), default=0) / window
        )

    # The counts of chunks jump with each message, but older logs have no others.
    sent = [sample.traffic_up.total or sample.bytes_up for sample in samples]
    received = [sample.traffic_down.total or sample.bytes_down for sample in samples]
    peer.peak_up = peak(sent, window)
    peer.peak_down = peak(received, window / 2 if peer.mode == "reduce" else window)


def _interpolate(times: Sequence[float], counts: Sequence[int], when: float) -> int:
    after = bisect_right(times, when)
    before = max(0, after - 1)
    if after in (0, len(times)):
        return counts[before]
    share = (when - times[before]) / (times[after] - times[before])
    return counts[before] + round(share * (counts[after] - counts[before]))
