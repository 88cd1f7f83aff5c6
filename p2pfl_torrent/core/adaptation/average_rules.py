"""Which files a lead takes, how long it waits for them, and how deep its average is."""

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, median_low
from typing import NamedTuple

from p2pfl_torrent.core.adaptation.choice import ASKED, Choice, describe_excess, describe_rate
from p2pfl_torrent.core.adaptation.observations import Arrival, ChunkArrivals, Observations
from p2pfl_torrent.core.adaptation.time_rules import (
    EXACT_SHARE,
    FAR_SLOWER,
    SPREAD_SHARE,
    exact_seconds,
    spare_seconds,
)
from p2pfl_torrent.core.adaptation.uplink_rules import is_fast
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH
from p2pfl_torrent.core.peers import PeerId

QUICK_SLACK = 2.0  # exact files may arrive this many times as fast as the small files of layers
EXACT_PATIENCE = 2 * QUICK_SLACK  # times the allowed seconds; giving up wastes what has arrived
SLOW_DOWNLOAD = 3.0  # times the seconds of collecting, in which all members should get the averages
FOLLOW_SECONDS = 0.5  # after an update's first file; some round trips, which its other layers need
SHALLOW_PATIENCE = 10.0  # seconds for ``MIN_AVERAGE_DEPTH``; as long as the training, if longer


class ExactFiles(NamedTuple):
    """The exact files that a lead fetches after the layers, and for how many seconds at most.

    Attributes:
        are_needed: whether layers would lose work. Half of the files then make an exact average.
    """

    of: Sequence[Arrival] = ()
    seconds: float = 0.0
    are_needed: bool = False


def layers_end(chunk: ChunkArrivals, seen: Observations) -> float:
    """Return when a lead stops waiting for layers. It waits for the first file of every update.

    It waits longer for an update that is still so shallow that it would teach the model little.
    """
    slow = [each for each in chunk.all if not each.has_ended]
    if not slow:
        return -math.inf
    if chunk.layout.compression.progressive_share or any(each.first == math.inf for each in slow):
        return math.inf
    patience = max(spare_seconds(chunk.training_seconds), FAR_SLOWER * _usual_seconds(chunk))
    if any(each.depth < MIN_AVERAGE_DEPTH for each in slow):
        patience = max(patience, SHALLOW_PATIENCE, chunk.training_seconds)
    # A busy processor alone can delay layers by as long as their coding took.
    allowed = max(each.began for each in slow) + max(patience, seen.coding_seconds)
    # After a short outage, the first file is late, but the others are just behind it.
    return max(allowed, max(each.first for each in slow) + FOLLOW_SECONDS)


def idle_from(chunk: ChunkArrivals) -> float:
    """Return from when a lead that waits for a late member takes the links to be idle.

    It fetches exact files then, so that the average can be exact even if that member never comes.
    """
    longest = max(each.ended - each.began for each in chunk.all)  # other leads may be slower
    ended = max(each.ended for each in chunk.all)
    return ended + max(spare_seconds(chunk.training_seconds), longest)


def can_all_take_exact(chunk: ChunkArrivals, seen: Observations, late: Iterable[PeerId]) -> bool:
    """Whether exact averages suit also the members whose updates are missing.

    A member may be late because of its link, and not its training. It could never catch up with
    exact averages, and so would be late in every further round.
    """
    uplink = min((seen.uplinks.get(member, math.inf) for member in late), default=math.inf)
    sending = 0.0 if is_fast(chunk.layout, uplink) else chunk.layout.spec.nbytes / uplink
    allowed = QUICK_SLACK * exact_seconds(seen, chunk.training_seconds)
    return max(sending, _download_seconds(chunk)) <= allowed


def choose_exact_files(
    chunk: ChunkArrivals,
    seen: Observations,
    seconds_left: float,
    *,
    has_layers: bool,
    timeout: float = math.inf,
) -> Choice[ExactFiles] | None:
    """Decide whether an average should be exact; None if the layers have to arrive first.

    Where exact files are needed, the manifests alone decide. The time that layers take says nothing
    then, since they share the links with the exact files for other leads.

    Args:
        seconds_left: the length of the exchange to plan for.
        timeout: the exchange timeout, if it is set. Slower files would only fill the link.
    """
    layout, loss = chunk.layout, _lasting_loss(chunk)
    full = [e for e in chunk.others if e.last_layer >= layout.num_layers and EXACT in e.offered]
    if layout.compression.asked_depth == EXACT:
        return Choice(ExactFiles(full, math.inf), choose_exact_files, ASKED)
    sending = layout.spec.nbytes / fmean(seen.uplinks.values() or [math.inf])
    spreading = max(sending, _download_seconds(chunk))
    is_in_time = spreading < min(SPREAD_SHARE * seconds_left, timeout)
    is_possible = 2 * len(full) >= len(chunk.others) and is_in_time
    if loss and is_possible:
        files = ExactFiles(full, EXACT_SHARE * seconds_left, are_needed=True)
        return Choice(files, choose_exact_files, loss)
    if not has_layers:
        return None
    allowed = exact_seconds(seen, chunk.training_seconds)
    if layout.compression.progressive_share:
        obstacle = ASKED
    elif len(full) < len(chunk.others):
        obstacle = "a member's link is too slow even for all layers"
    else:
        obstacle = _why_too_slow(chunk, seen, allowed)
    if not obstacle:
        files = ExactFiles(full, EXACT_PATIENCE * allowed)
        return Choice(files, choose_exact_files, "the links are fast enough")
    if loss:
        obstacle = f"exact values would take too long, although {loss}"
    return Choice(ExactFiles(), choose_exact_files, obstacle)


def explain_average(planned: Choice[ExactFiles] | None, *, is_exact: bool) -> Choice[bool]:
    """Return why an average is exact or not, given the result of ``choose_exact_files``."""
    if planned is not None and bool(planned.value.of) == is_exact:
        reason = planned.reason
    elif is_exact:
        reason = "the exact values were there when collecting ended"
    elif planned is None:
        reason = "collecting ended while an update was still missing"
    else:
        reason = "the exact values were requested, but did not arrive in time"
    return Choice(is_exact, choose_exact_files, reason)


def _lasting_loss(chunk: ChunkArrivals) -> str:
    """Return why layers would lose what no later round brings back; empty if they would not."""
    if chunk.is_last_round:
        return "it is the last round"
    if len({each.manifest.header.base_hash for each in chunk.all}) > 1:
        return "members have trained from different weights"
    if any(each.manifest.needs.is_jump for each in chunk.all):
        return "a member's weights have changed far more than usual"
    return ""


def _why_too_slow(chunk: ChunkArrivals, seen: Observations, allowed: float) -> str:
    """Return what shows that exact files need more than some seconds; empty if nothing does.

    A busy processor makes links look slow, so the estimates get some slack, until exact files have
    really been too slow.
    """
    if 2 * sum(each.last_layer == EXACT for each in chunk.others) > len(chunk.others):
        return ""  # most owners have left out their layers, and the rest wait behind exact files
    slack, busy = (1.0, 0.0) if seen.was_exact_slow else (QUICK_SLACK, seen.coding_seconds)
    uplink = min(seen.uplinks.get(each.manifest.owner, math.inf) for each in chunk.all)
    if seen.uplink and seen.lowered_in == chunk.all[0].manifest.round:
        uplink = min(uplink, seen.uplink)  # its lower report holds only from the next round on
    needed = chunk.layout.spec.nbytes / uplink * len(chunk.others) / len(chunk.all)
    if needed > allowed + busy and not is_fast(chunk.layout, uplink):
        return f"on the slowest uplink, {describe_rate(uplink)}, {describe_excess(needed, allowed)}"
    needed = max((_seconds_by_layers(chunk.layout, each, busy) for each in chunk.others), default=0)
    if needed == math.inf:
        return "a member's link is too slow even for all layers"
    if needed > slack * allowed:
        return f"at the pace of the layers, {describe_excess(needed, allowed)}"
    return ""


def _seconds_by_layers(layout: Layout, arrival: Arrival, busy: float) -> float:
    """Estimate the time for an exact file from that of the layers after the first file.

    Args:
        busy: seconds by which the processor alone may have delayed them.
    """
    layers = [depth for depth in arrival.offered if depth != EXACT]
    if len(layers) < 2:
        return 0.0
    shares = layout.compression.layers.shares
    return (arrival.ended - arrival.first - busy) / (shares[layers[-1]] - shares[layers[0]])


def choose_average_depth(chunk: ChunkArrivals, spread_seconds: float, most: int) -> Choice[int]:
    """Return the depth of an average that is not exact. It is lower for a slow downlink.

    Fewer layers keep a slow member from starting the next round late. So the last round keeps them
    all: what it rounds away is lost from the final model.

    Args:
        spread_seconds: the part of the exchange window after collecting.
        most: the result of ``affordable_depth``.
    """
    compression = chunk.layout.compression
    usual = depth = max(MIN_AVERAGE_DEPTH, chunk.layout.num_layers)
    if not (compression.progressive_share or chunk.is_last_round):
        collecting = max(spare_seconds(chunk.training_seconds), _usual_seconds(chunk))
        allowed = min(SLOW_DOWNLOAD * collecting, SPREAD_SHARE * spread_seconds)
        exact = _download_seconds(chunk)
        while depth > MIN_AVERAGE_DEPTH and compression.layers.shares[depth] * exact > allowed:
            depth -= 1
    if most < depth:
        reason = "the uplinks would not carry more by the deadline"
        return Choice(most, choose_average_depth, reason)
    reason = "a member's downlink would hold up the round with more" if depth < usual else ""
    return Choice(depth, choose_average_depth, reason)


def _usual_seconds(chunk: ChunkArrivals) -> float:
    """Return the time in which half of the other members have delivered all layers."""
    seconds = [
        each.ended - each.began if each.last_layer >= chunk.layout.num_layers else math.inf
        for each in chunk.others
    ]
    return median_low(seconds or [math.inf])


def _download_seconds(chunk: ChunkArrivals) -> float:
    """Estimate how long the member with the slowest downlink needs for exact averages."""
    return chunk.layout.averages.spec.nbytes / chunk.downlink
