"""Lists the peers with their phase, progress, speed and accuracy; groups them if there are many."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from rich.cells import cell_len

from p2pfl_torrent.progress.glyphs import GlyphSet
from p2pfl_torrent.progress.header import PHASE_STYLES, phase_name
from p2pfl_torrent.progress.peer_state import PeerState
from p2pfl_torrent.progress.swarm_state import SwarmState
from p2pfl_torrent.progress.text_lines import Cell, Line, fitted
from p2pfl_torrent.wording import byte_share, mean, number, rate, size

MIN_BAR, MAX_BAR = 10, 40  # columns of the progress bar
GAP = 1  # columns between two table columns
AFTER_EXCHANGE = ("aggregating", "seeding", "left")
"""Phases in which a peer downloads nothing."""

Row = tuple[str, str, Sequence[PeerState]]
"""A row's device, name and peers."""


@dataclass(frozen=True, slots=True)
class _TableContext:
    """The data that all cells of a frame use.

    Attributes:
        accuracy_range: lowest and highest accuracy of all peers, for one scale of all curves.
        with_faults: whether there is a column for faults; otherwise the state column shows them.
    """

    swarm: SwarmState
    glyphs: GlyphSet
    bar_width: int
    accuracy_range: tuple[float, float]
    with_faults: bool


CellText = Callable[[_TableContext, Sequence[PeerState]], Cell]
"""Returns the cell of a row with these peers."""


@dataclass(frozen=True, slots=True)
class _Column:
    """A column; ``has_data`` returns whether a swarm has any data for it."""

    name: str
    width: int
    cell: CellText
    align_right: bool = True
    has_data: Callable[[SwarmState], bool] = lambda swarm: True


def peers_panel(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Return the table of peers, in at most ``height`` lines."""
    rows = peer_rows(swarm, height - 1)
    device = min(15, max(cell_len(row[0]) for row in rows))
    label = min(20, max(4, *(cell_len(row[1]) for row in rows)))
    taken = (device + GAP if device else 0) + label + GAP
    columns, bar = _choose_columns(swarm, width - taken)
    scores = [score for peer in swarm.peers.values() for score in peer.accuracies]
    span = (min(scores, default=0.0), max(scores, default=0.0))
    context = _TableContext(swarm, glyphs, bar, span, _FAULTS in columns)
    names = [fitted("device", device)] if device else []
    names.append(fitted("peer", label))
    names += [fitted(c.name, c.width or bar, align_right=c.align_right) for c in columns]
    return [
        Line((" ".join(names).rstrip(), "dim")),
        *(_line(context, columns, row, device, label) for row in rows),
    ]


def peer_rows(swarm: SwarmState, max_rows: int) -> list[Row]:
    """Arrange the peers in at most ``max_rows`` rows, if possible.

    They are sorted by device. If there are too many, the peers of the most frequent devices share a
    row.
    """
    groups: dict[str, list[PeerState]] = {}
    for name, peer in swarm.peers.items():
        groups.setdefault(swarm.seats[name].device, []).append(peer)
    if len(groups) == 1:
        [(device, peers)] = groups.items()
        shown = peers if len(peers) <= max_rows else peers[: max(0, max_rows - 1)]
        rows: list[Row] = [
            ("" if place else device, peer.label, [peer]) for place, peer in enumerate(shown)
        ]
        rest = peers[len(shown) :]
        return [*rows, ("", f"{len(rest)} more", rest)] if rest else rows
    folded = groups_to_fold({device: len(peers) for device, peers in groups.items()}, max_rows)
    rows = []
    for device, peers in groups.items():
        if device in folded:
            rows.append((device, f"{len(peers)} peers", peers))
        else:
            rows += [("" if n else device, peer.label, [peer]) for n, peer in enumerate(peers)]
    return rows[:max_rows]


def groups_to_fold(sizes: Mapping[str, int], max_rows: int) -> frozenset[str]:
    """Return the groups that must be reduced to one line each to fit, largest first."""
    folded: set[str] = set()
    lines = sum(sizes.values())
    for group, count in sorted(sizes.items(), key=lambda each: -each[1]):
        if lines <= max_rows or count < 2:
            break
        folded.add(group)
        lines -= count - 1
    return frozenset(folded)


def _line(
    context: _TableContext, columns: Sequence[_Column], row: Row, device: int, label: int
) -> Line:
    device_name, name, peers = row
    cells: list[Cell] = [(fitted(device_name, device) + " " * GAP, "")] if device else []
    cells.append((fitted(name, label), ""))
    for column in columns:
        text, style = column.cell(context, peers)
        width = column.width or context.bar_width
        cells += [(" " * GAP, ""), (fitted(text, width, align_right=column.align_right), style)]
    return Line(*cells)


def _choose_columns(swarm: SwarmState, width: int) -> tuple[list[_Column], int]:
    """Return the most important columns that fit, and the width that is left for the bar."""
    columns = set(_ALWAYS)
    left = width - sum(column.width + GAP for column in _ALWAYS)
    scores = [_score_column(name) for name in swarm.score_names() if name != "accuracy"]
    # Without an accuracy, the first score takes its place.
    first = [] if _are_scored(swarm) else scores[:1]
    for column in dict.fromkeys([*first, *_BY_IMPORTANCE[:5], *scores, *_BY_IMPORTANCE[5:]]):
        if column.has_data(swarm) and left - column.width - GAP >= MIN_BAR:
            columns.add(column)
            left -= column.width + GAP
    ordered = (*_IN_ORDER[:-1], *scores, _FAULTS)
    return [column for column in ordered if column in columns], max(1, min(left, MAX_BAR))


def _score_column(name: str) -> _Column:
    """Return the column of a score of ``evaluate``, with its latest value after a merge."""

    def cell(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
        reports = (peer.last_scored for peer in peers)
        return number(mean(each.scores("after").get(name) for each in reports if each)), ""

    title = "eval loss" if name == "loss" else name  # "loss" is that of the training
    return _Column(title, min(12, max(6, cell_len(title))), cell)


# --- cells ---------------------------------------------------------------------------------------


def _state(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Return the number of lost peers, a fault or, if there are none, the most frequent phase."""
    counts = Counter(peer.shown_phase for peer in peers)
    [(phase, count)] = counts.most_common(1)
    lost = sum(peer.is_lost for peer in peers)
    if lost and len(peers) > 1:
        return f"{lost} lost", "bold red"
    if not lost and not context.with_faults:
        faults = [word for peer in peers for word in context.swarm.active_faults(peer.label)]
        if faults:
            return faults[0], "red"
    name = phase_name(phase)
    return (name if count == len(peers) else f"{count} {name}"), PHASE_STYLES.get(phase, "")


def _progress(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Draw the share of batches during training, later that of the updates or averages."""
    glyphs, share = context.glyphs, _mean_progress(peers) or 0.0
    if len(peers) > 1:
        return glyphs.bar(share, 1.0, context.bar_width), ""
    [peer] = peers
    style = PHASE_STYLES.get(peer.shown_phase, "")
    if peer.is_lost:
        return "", ""
    if peer.phase == "exchanging" and peer.mode != "reduce":
        return glyphs.chunk_bar(peer.other_updates, context.bar_width), style
    if peer.phase in ("exchanging", *AFTER_EXCHANGE):
        held = int(share * context.bar_width)
        return glyphs.shades[-1] * held + glyphs.shades[0] * (context.bar_width - held), style
    return glyphs.bar(share, 1.0, context.bar_width), style


def _share(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Return the progress in percent."""
    share = _mean_progress(peers)
    return ("" if share is None else f"{share:.0%}"), ""


def _mean_progress(peers: Sequence[PeerState]) -> float | None:
    """Return the peers' mean progress in their current phase, 0-1; None if it is not known."""
    shares = []
    for peer in peers:
        if peer.phase == "training":
            done, total = peer.batches
            shares.append(done / total if total else 0.0)
        elif (shown := peer.snapshot) is None:
            continue
        elif shown.round > shown.total_rounds:
            shares.append(1.0)
        elif peer.other_updates or shown.bytes_announced or peer.phase in AFTER_EXCHANGE:
            shares.append(peer.exchange_share)
    return mean(shares)


def _round(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    low, high = min(peer.round for peer in peers), max(peer.round for peer in peers)
    return (str(low) if low == high else f"{low}-{high}"), ""


def _total(field: str) -> CellText:
    """Return a cell with the peers' sum of a field of their statistics, in bytes."""
    return lambda context, peers: (
        size(sum(getattr(p.snapshot, field) for p in peers if p.snapshot is not None)),
        "",
    )


def _trend(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Draw the mean accuracy after each round that all these peers have finished."""
    curves = [peer.accuracies for peer in peers if peer.accuracies]
    means = [sum(scores) / len(scores) for scores in zip(*curves, strict=False)]
    return context.glyphs.sparkline(means, *context.accuracy_range, _TREND.width), "cyan"


def _depth(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Return the mean share of the bytes with which the peers' last updates have counted."""
    depth = mean(peer.depth for peer in peers)
    return ("" if depth is None else byte_share(depth)), ""


def _have_layers(swarm: SwarmState) -> bool:
    return any(peer.depth is not None and peer.depth < 1 for peer in swarm.peers.values())


def _gpu(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Return the peers' mean share of a GPU."""
    shares = mean([context.swarm.seats[peer.label].gpu for peer in peers])
    return ("-" if shares is None else f"{shares / 10:.0f}%"), ""


def _faults(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    problems = [peer.problem for peer in peers if peer.problem and peer.is_lost]
    faults = Counter(word for peer in peers for word in context.swarm.active_faults(peer.label))
    if len(peers) == 1:
        return ", ".join([*problems, *faults]), "red"
    counted = [f"{count} {word}" for word, count in faults.most_common()]
    return ", ".join([*counted, *(f"{len(problems)} failed" for _ in problems[:1])]), "red"


def _have_gpus(swarm: SwarmState) -> bool:
    return any(seat.gpu is not None for seat in swarm.seats.values())


def _are_scored(swarm: SwarmState) -> bool:
    """Whether models are evaluated; assumed until the first round is finished."""
    peers = swarm.peers.values()
    return any(peer.accuracies for peer in peers) or not any(peer.reports for peer in peers)


def _have_faults(swarm: SwarmState) -> bool:
    return any(peer.problem or swarm.active_faults(name) for name, peer in swarm.peers.items())


_STATE = _Column("state", 11, _state, align_right=False)
_BAR = _Column("progress", 0, _progress, align_right=False)
_SHARE = _Column("", 4, _share)
_ROUND = _Column("rnd", 3, _round)
_DOWN = _Column("down", 9, lambda context, peers: (rate(sum(p.rates[0] for p in peers)), ""))
_UP = _Column("up", 9, lambda context, peers: (rate(sum(p.rates[1] for p in peers)), ""))
_RECEIVED, _SENT = (
    _Column("received", 8, _total("bytes_down")),
    _Column("sent", 8, _total("bytes_up")),
)
_LOSS = _Column(
    "loss", 5, lambda context, peers: (number(mean(peer.loss for peer in peers)), ""),
    has_data=lambda swarm: any(peer.loss for peer in swarm.peers.values()),
)  # fmt: skip
_ACCURACY = _Column(
    "accuracy", 8,
    lambda context, peers: (number(mean(p.accuracies[-1] for p in peers if p.accuracies)), ""),
    has_data=_are_scored,
)  # fmt: skip
_TREND = _Column("by round", 8, _trend, align_right=False, has_data=_are_scored)
_DEPTH = _Column("depth", 5, _depth, has_data=_have_layers)
_GPU = _Column("gpu", 4, _gpu, has_data=_have_gpus)
_FAULTS = _Column("faults", 28, _faults, align_right=False, has_data=_have_faults)

_ALWAYS = (_STATE, _BAR, _SHARE)
_BY_IMPORTANCE = (
    _ACCURACY, _DOWN, _UP, _DEPTH, _TREND, _FAULTS, _ROUND, _LOSS, _GPU, _RECEIVED, _SENT,
)  # fmt: skip
_IN_ORDER = (
    _GPU, _STATE, _ROUND, _BAR, _SHARE, _DOWN, _UP, _RECEIVED, _SENT, _DEPTH, _LOSS,
    _ACCURACY, _TREND, _FAULTS,
)  # fmt: skip
