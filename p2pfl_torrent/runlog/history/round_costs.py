"""The time and bytes that rounds take, and ``server.json``, which has them for a central server."""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate
from statistics import fmean, median

from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.run_history import RunHistory

SERVER_FILE = "server.json"


@dataclass(frozen=True, slots=True)
class RoundCosts:
    """What a run has taken until the end of a round.

    Attributes:
        seconds: since round 1 began.
        chunk_bytes: of updates and averages that were received, also twice or too late.
        all_bytes: everything that was received; None in logs of older versions.
    """

    seconds: float
    chunk_bytes: int
    all_bytes: int | None


@dataclass(frozen=True, slots=True)
class ServerCosts:
    """The costs of a run's training with a central server, and sentences on their computation."""

    method: str
    rounds: Mapping[int, RoundCosts]


def round_costs(run: RunHistory) -> dict[int, RoundCosts]:
    """Return the costs until the end of each round. The last has the bytes for leaving too."""
    peers = run.peers.values()
    if not (rounds := run.rounds()):
        return {}
    began = _began(run)
    until = {peer: bytes_by_round(peer) for peer in peers}
    last_rounds = {peer: max(peer.rounds, default=0) for peer in peers}
    has_all_bytes = any(each[None][1] for each in until.values())
    has_ended = all(peer.has_ended for peer in peers)
    received = dict.fromkeys(peers, (0, 0))
    costs = {}
    for each in rounds:
        number = each.number
        for peer in peers:
            is_all = number > last_rounds[peer] or (each is rounds[-1] and has_ended)
            received[peer] = until[peer].get(None if is_all else number, received[peer])
        ended = each.ended or median(run.peers[name].rounds[number].ended for name in each.reports)
        chunks, other = map(sum, zip(*received.values(), strict=True))
        all_bytes = chunks + other if has_all_bytes else None
        costs[number] = RoundCosts(round(ended - began, 3), chunks, all_bytes)
    return costs


def final_seconds(run: RunHistory) -> float | None:
    """Return the seconds from the start of round 1 until the median peer had its final model."""
    ended = run.final_round().ended
    return None if ended is None else round(ended - _began(run), 3)


def _began(run: RunHistory) -> float:
    """Return when the first finished round began."""
    first = run.rounds()[0]
    began = median(run.peers[name].rounds[first.number].training_started for name in first.reports)
    if not run.simulated_time:  # only the clock of a simulation can tell which peer was first
        return began
    return min(filter(None, (peer.first_training for peer in run.timed_peers)), default=began)


def bytes_by_round(peer: PeerHistory) -> dict[int | None, tuple[int, int]]:
    """Return a peer's bytes of chunks and its other bytes, after each round and (None) in all.

    Reports have the exact round of the chunks that they list, but leave out those of updates that
    were not merged. Samples have all bytes, but only at intervals. So samples supply the rest.
    """
    traffic = peer.traffic
    rounds = [done for _, done in sorted(peer.rounds.items())]
    listed = [*accumulate(d.report.bytes_payload + d.report.bytes_duplicate for d in rounds)]
    total = peer.bytes_received
    other = max(0, traffic.total.traffic_down.total - traffic.total.bytes_down)
    found: dict[int | None, tuple[int, int]] = {None: (total, other)}
    extra = 0  # never falls, or a round would seem to have received less than its report lists
    for done, least in zip(rounds, listed, strict=True):
        sampled = traffic.at(traffic.chunks, done.ended)
        extra = min(total - listed[-1], max(extra, round(sampled) - least))
        other = max(0, round(traffic.at(traffic.down, done.ended) - sampled))
        found[done.report.round] = least + extra, other
    return found


def phase_seconds(run: RunHistory) -> dict[int, list[float]]:
    """Return the mean ``PeerRound.phase_seconds`` of each round's punctual peers."""
    found = {}
    for each in run.rounds():
        phases = (run.peers[label].rounds[each.number].phase_seconds for label in each.punctual)
        found[each.number] = list(map(fmean, zip(*phases, strict=True)))
    return found
