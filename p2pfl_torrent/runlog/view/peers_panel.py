"""Lists the peers with their phase, progress, speed and accuracy; groups them if there are many."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from rich.cells import cell_len

from p2pfl_torrent.runlog.view.glyphs import GlyphSet
from p2pfl_torrent.runlog.view.header import PHASE_STYLES, phase_name
from p2pfl_torrent.runlog.view.peer_state import PeerState, current_peers, current_score
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import Cell, Line, fitted
from p2pfl_torrent.wording import byte_share, mean, number, rate, size

MIN_BAR, MAX_BAR = 10, 24  # columns of the progress bar
GAP = 1  # columns between two table columns
SCORE_WIDTH = 8  # fewest columns of a score
EVAL_LOSS = "eval loss"  # "loss" is that of the training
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
    """A column. ``applies`` may depend on a swarm's settings, but not on its progress."""

    name: str
    width: int
    cell: CellText
    align_right: bool = True
    applies: Callable[[SwarmState], bool] = lambda swarm: True


def peers_panel(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Return the table of peers, in at most ``height`` lines."""
    rows = peer_rows(swarm, height - 1)
    device = min(width // 4, max(cell_len(seat.device) for seat in swarm.seats.values()))
    label = min(
        width // 3, max(4, *map(cell_len, swarm.peers), *(cell_len(row[1]) for row in rows))
    )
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
    """Return the most important columns that fit, and the width that is left for the bar.

    Their places do not depend on what has happened, so that the table stands still. Scores get the
    places that are kept for them. Further scores and faults are added only where there is room.
    """
    scores = [_score_column(name) for name in swarm.score_names() if name != "accuracy"]
    shown = {}  # the columns that take another one's place
    if not _are_scored(swarm):
        shown[_TREND] = _blank(_TREND)
        shown[_ACCURACY] = scores.pop(0) if scores else replace(_LOSS, width=SCORE_WIDTH)
        if shown[_ACCURACY].name == _LOSS.name:
            shown[_LOSS] = _blank(_LOSS)
    if scores:
        second = scores.pop(0)
        shown[_SECOND_SCORE] = replace(second, width=max(second.width, _SECOND_SCORE.width))
    chosen = set(_ALWAYS)
    left = width - sum(column.width + GAP for column in _ALWAYS)
    for column in _BY_IMPORTANCE:
        needed = shown.get(column, column).width + GAP
        if column.applies(swarm) and left - needed >= MIN_BAR:
            chosen.add(column)
            left -= needed
    columns = [shown.get(column, column) for column in _IN_ORDER if column in chosen]
    bar = max(1, min(left, MAX_BAR))
    for column in [*scores, _FAULTS] if _have_faults(swarm) else scores:
        if left - column.width - GAP >= bar:
            columns.append(column)
            left -= column.width + GAP
    return columns, bar


def _blank(column: _Column) -> _Column:
    """Return an empty column that keeps another one's place."""
    return replace(_SECOND_SCORE, width=column.width)


def _score_column(name: str) -> _Column:
    """Return the column of a score of ``evaluate``, with its latest value after a merge."""

    def cell(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
        return number(current_score(peers, name)), ""

    title = EVAL_LOSS if name == "loss" else name
    return _Column(title, max(SCORE_WIDTH, cell_len(title)), cell)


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
    if count < len(peers) and len(f"{count} {name}") <= _STATE.width:
        name = f"{count} {name}"
    return name, PHASE_STYLES.get(phase, "")


def _progress(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Draw the share of batches during training, later that of the updates or averages."""
    glyphs, share = context.glyphs, _mean_progress(peers) or 0.0
    if len(peers) > 1:
        return glyphs.bar(share, 1.0, context.bar_width), ""
    [peer] = peers
    style = PHASE_STYLES.get(peer.shown_phase, "")
    if peer.is_unfinished:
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
        if peer.is_unfinished:
            continue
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
    curves = [peer.accuracies for peer in current_peers(peers) if peer.accuracies]
    means = [sum(scores) / len(scores) for scores in zip(*curves, strict=False)]
    return context.glyphs.sparkline(means, *context.accuracy_range, _TREND.width), "cyan"


def _depth(context: _TableContext, peers: Sequence[PeerState]) -> Cell:
    """Return the mean share of the bytes with which the peers' last updates have counted."""
    depth = mean(peer.depth for peer in current_peers(peers))
    return ("" if depth is None else byte_share(depth)), ""


def _have_layers(swarm: SwarmState) -> bool:
    """Whether updates may be sent in layers; assumed until a peer has joined."""
    if any(peer.depth is not None and peer.depth < 1 for peer in swarm.peers.values()):
        return True  # older logs lack the settings
    joined = next((peer for peer in swarm.peers.values() if peer.peer), None)
    return joined is None or "progressive" in joined.settings.get(
        "chunk.compression", joined.choice
    )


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
    """Whether models have an accuracy; assumed until the first round is finished."""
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
    "loss", 6, lambda context, peers: (number(mean(peer.loss for peer in current_peers(peers))), "")
)
_ACCURACY = _Column(
    "accuracy", SCORE_WIDTH,
    lambda context, peers: (number(current_score(peers, "accuracy")), ""),
)  # fmt: skip
_TREND = _Column("by round", 8, _trend, align_right=False)
_SECOND_SCORE = _Column("", len(EVAL_LOSS), lambda context, peers: ("", ""))
_DEPTH = _Column("depth", 5, _depth, applies=_have_layers)
_GPU = _Column("gpu", 4, _gpu, applies=_have_gpus)
_FAULTS = _Column("faults", 28, _faults, align_right=False)

_ALWAYS = (_STATE, _BAR, _SHARE)
_BY_IMPORTANCE = (
    _ACCURACY, _DOWN, _UP, _DEPTH, _TREND, _ROUND, _GPU, _SECOND_SCORE, _LOSS, _RECEIVED, _SENT,
)  # fmt: skip
_IN_ORDER = (
    _GPU, _STATE, _ROUND, _BAR, _SHARE, _DOWN, _UP, _RECEIVED, _SENT, _DEPTH, _LOSS,
    _ACCURACY, _TREND, _SECOND_SCORE,
)  # fmt: skip
