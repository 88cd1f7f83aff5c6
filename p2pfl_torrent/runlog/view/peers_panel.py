"""Lists the peers with their phase, progress, speed and scores; groups them if there are many."""

from collections import Counter
from collections.abc import Mapping, Sequence

from rich.cells import cell_len

from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_history import mean_score
from p2pfl_torrent.runlog.view.drawing import (
    PHASE_NAMES,
    PHASE_STYLES,
    Cell,
    GlyphSet,
    Line,
    fitted,
)
from p2pfl_torrent.wording import byte_share, mean, number, rate, size

MIN_BAR, MAX_BAR = 10, 24  # columns of the progress bar
SCORE_WIDTH = 8  # fewest columns of a score
WIDTHS = {
    "gpu": 4, "state": 11, "rnd": 3, "progress": 0, "": 4, "down": 9, "up": 9, "received": 8,
    "sent": 8, "depth": 5, "loss": 6,
}  # fmt: skip
"""The columns before the scores, in their order. The one without a head has the percentage."""

ALWAYS = ("state", "progress", "")
BY_IMPORTANCE = ("down", "up", "depth", "rnd", "gpu", "loss", "received", "sent")
FAULTS_WIDTH = 28  # columns

Row = tuple[str, str, Sequence[PeerHistory]]
"""A row's device, name and peers."""


def peers_panel(run: LiveRun, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Return the table of peers, in at most ``height`` lines."""
    rows = _rows(run, height - 1)
    device = min(width // 4, max(cell_len(peer.seat.device) for peer in run.peers.values()))
    label = max(4, *map(cell_len, run.peers), *(cell_len(name) for _, name, _ in rows))
    names = {"device": device, "peer": min(width // 3, label)}
    names = {head: each for head, each in names.items() if each}
    columns = names | _choose_columns(run, width - sum(names.values()) - len(names))

    def line(cells: Mapping[str, Cell]) -> Line:
        texts: list[Cell] = []
        for head, cell_width in columns.items():
            text, style = cells[head]
            is_text = head in ("device", "peer", "state", "progress", "faults")
            texts += [
                (" " if texts else "", ""),
                (fitted(text, cell_width, align_right=not is_text), style),
            ]
        return Line(*texts)

    heads = {head: (_title(head), "dim") for head in columns}
    return [line(heads), *(line(_cells(run, row, columns, glyphs)) for row in rows)]


def _title(head: str) -> str:
    """Return a column's head. That of a score begins with a colon, since users choose its name."""
    return "eval loss" if head == ":loss" else head.removeprefix(":")


def _rows(run: LiveRun, max_rows: int) -> list[Row]:
    """Arrange the peers by device. If there are too many, the most frequent ones share a row."""
    groups: dict[str, list[PeerHistory]] = {}
    for peer in run.peers.values():
        groups.setdefault(peer.seat.device, []).append(peer)
    folded = groups_to_fold({device: len(peers) for device, peers in groups.items()}, max_rows)
    rows: list[Row] = []
    for device, peers in groups.items():
        count = len(peers)  # of the rows with a single peer
        if device in folded:
            count = max(0, max_rows - 1) if len(groups) == 1 else 0
        rows += [("" if n else device, peer.label, [peer]) for n, peer in enumerate(peers[:count])]
        if rest := peers[count:]:
            rows.append(
                ("", f"{len(rest)} more", rest) if count else (device, f"{len(rest)} peers", rest)
            )
    return rows[: max(1, max_rows)]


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


def _choose_columns(run: LiveRun, width: int) -> dict[str, int]:
    """Return the most important columns that fit, with their widths.

    Room for one score is kept from the start, and further columns are only appended, so that the
    table stands still.
    """
    peers = run.peers.values()
    has_layers = "progressive" in (run.setting("chunk.compression") or run.choice)
    has_layers |= not any(peer.peer for peer in peers)  # assumed until a peer has joined
    applies = {"depth": has_layers, "gpu": any(peer.seat.gpu is not None for peer in peers)}
    later = {f":{name}": max(SCORE_WIDTH, cell_len(_title(f":{name}"))) for name in run.score_names}
    first_score = dict(list(later.items())[:1])
    chosen = set(ALWAYS)
    left = width - sum(WIDTHS[head] + 1 for head in chosen) - max([9, *first_score.values()]) - 1
    for head in BY_IMPORTANCE:
        if applies.get(head, True) and left - WIDTHS[head] > MIN_BAR:
            chosen.add(head)
            left -= WIDTHS[head] + 1
    if run.last_over and not first_score and "loss" not in chosen:
        first_score = {"loss": SCORE_WIDTH}
    columns = {head: WIDTHS[head] for head in WIDTHS if head in chosen} | first_score
    columns["progress"] = max(1, min(left, MAX_BAR))
    if any(peer.problem or run.active_faults(peer.label) for peer in peers):
        later["faults"] = FAULTS_WIDTH
    for head, needed in later.items():
        if sum(columns.values()) + len(columns) + needed <= width:
            columns[head] = needed
    return columns


def _cells(run: LiveRun, row: Row, columns: Mapping[str, int], glyphs: GlyphSet) -> dict[str, Cell]:
    """Return a row's cells by their heads. Means leave out the peers that have dropped out."""
    device, name, peers = row
    current = [peer for peer in peers if not peer.is_unfinished] or peers
    running = (peer.snapshot for peer in peers if peer.snapshot and not peer.has_ended)
    neighbours = [each for snapshot in running for each in snapshot.neighbours]
    reports = [peer.last_report for peer in current if peer.last_report]
    depth = mean(o.depth for r in reports for o in r.owners if o.owner == r.peer and o.merged)
    gpu = mean(peer.seat.gpu for peer in peers)
    share = mean(map(_progress, peers))
    rounds = [peer.shown_round for peer in peers]
    texts = {
        "device": device,
        "peer": name,
        "gpu": "-" if gpu is None else f"{gpu / 10:.0f}%",
        "rnd": "-".join(map(str, sorted({min(rounds), max(rounds)}))),
        "": "" if share is None else f"{share:.0%}",
        "down": rate(sum(each.rate_down for each in neighbours)),
        "up": rate(sum(each.rate_up for each in neighbours)),
        "received": size(sum(peer.bytes_received for peer in peers)),
        "sent": size(sum(peer.bytes_sent for peer in peers)),
        "depth": "" if depth is None else byte_share(depth),
        "loss": number(mean(peer.loss for peer in current)),
    }
    scored = [peer.last_scored for peer in current if peer.last_scored and not peer.has_old_scores]
    for score in run.score_names:
        values = ((each.scores("after").get(score), each.test_samples) for each in scored)
        texts[f":{score}"] = number(mean_score(values))
    faults = Counter(word for peer in peers for word in run.active_faults(peer.label))
    problems = [peer.problem for peer in peers if peer.problem]
    if len(peers) == 1:
        troubles = [*problems, *faults]
    else:
        troubles = [f"{n} {word}" for word, n in (faults + Counter(failed=len(problems))).items()]
    return {head: (text, "") for head, text in texts.items()} | {
        "state": _state(peers, [] if "faults" in columns else list(faults)),
        "progress": _bar(peers, share, columns["progress"], glyphs),
        "faults": (", ".join(troubles), "red"),
    }


def _state(peers: Sequence[PeerHistory], faults: Sequence[str]) -> Cell:
    """Return the number of lost peers, a fault or, if there are none, the most frequent phase."""
    [(phase, count)] = Counter(peer.shown_phase for peer in peers).most_common(1)
    lost = sum(peer.is_lost for peer in peers)
    if lost and len(peers) > 1:
        return f"{lost} lost", "bold red"
    if faults and not lost:
        return faults[0], "red"
    name = PHASE_NAMES.get(phase, phase)
    if count < len(peers) and len(f"{count} {name}") <= WIDTHS["state"]:
        name = f"{count} {name}"
    return name, PHASE_STYLES.get(phase, "")


def _progress(peer: PeerHistory) -> float | None:
    """Return a peer's progress in its current phase, 0-1; None if it is not known."""
    if peer.is_unfinished:
        return None
    if peer.phase == "training":
        done, total = peer.batches or (0, 0)
        return done / total if total and peer.shown_phase == "training" else None
    if peer.phase in ("seeding", "left"):
        return 1.0
    is_exchanging = peer.phase in ("exchanging", "aggregating") and peer.snapshot is not None
    return peer.exchange_share if is_exchanging and peer.shown_phase != "waiting" else None


def _bar(peers: Sequence[PeerHistory], share: float | None, width: int, glyphs: GlyphSet) -> Cell:
    """Draw the share of batches during training, later that of the updates or averages."""
    if share is None:
        return "", ""
    peer = peers[0]
    style = PHASE_STYLES.get(peer.shown_phase, "") if len(peers) == 1 else ""
    if len(peers) > 1 or peer.phase == "training":
        return glyphs.bar(share, 1.0, width), style
    if peer.phase == "exchanging" and peer.joined.mode != "reduce":
        return glyphs.chunk_bar(peer.other_updates, width), style
    return (glyphs.shades[-1] * int(share * width)).ljust(width, glyphs.shades[0]), style
