"""Draws a heat map of the updates: one row per owner, darker for chunks that more peers have."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rich.cells import cell_len

from p2pfl_torrent.runlog.view.glyphs import GlyphSet, resample
from p2pfl_torrent.runlog.view.peer_state import PeerState
from p2pfl_torrent.runlog.view.replication import chunks_by_importance
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import BUSY, Line, fitted

MAX_CHUNK_WIDTH = 4  # most characters per chunk
SHARE_WIDTH = 5  # columns for " 100%"


@dataclass(frozen=True, slots=True)
class _UpdateRow:
    """An owner's update.

    Attributes:
        levels: the darkness of each chunk, 0-1, the most important first.
        share: the share of the update that has arrived, 0-1.
    """

    owner: str
    levels: Sequence[float]
    share: float


def updates_panel(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw a legend and one row per owner; nothing before the first update."""
    if swarm.mode == "reduce":
        return []  # updates do not spread, and the peers' bars show the averages
    if len(swarm.peers) == 1:
        [peer] = swarm.peers.values()
        rows, full_means = _peer_rows(swarm, peer), "here"
    else:
        rows, full_means = _swarm_rows(swarm), "with all"
    if not rows or height < 2:
        return []
    if len(rows) > height - 1:
        shown, rest = rows[: height - 2], rows[height - 2 :]
        longest = max(len(row.levels) for row in rest)
        columns = zip(*(resample(row.levels, longest) for row in rest), strict=True)
        levels = [sum(column) / len(rest) for column in columns]
        rows = [
            *shown,
            _UpdateRow(f"{len(rest)} more", levels, sum(r.share for r in rest) / len(rest)),
        ]
    label_width = min(width // 2, max(5, *(cell_len(row.owner) for row in rows)))
    chunks = max(len(row.levels) for row in rows)
    width_left = max(1, width - label_width - 1 - SHARE_WIDTH)
    cells = min(width_left, chunks * max(1, min(MAX_CHUNK_WIDTH, width_left // max(1, chunks))))
    return [
        _legend(full_means, width, glyphs),
        *(_update_line(row, label_width, cells, glyphs) for row in rows),
    ]


def _swarm_rows(swarm: SwarmState) -> list[_UpdateRow]:
    """Show how many of the running peers have each chunk of the owners' latest updates."""
    running = {peer.label for peer in swarm.peers.values() if not peer.is_lost}
    rows = []
    for peer in swarm.peers.values():
        update = swarm.replication.latest_update(peer.peer)
        if update is None or (peer.is_lost and update.round < swarm.replication.latest_round):
            continue
        if running.isdisjoint(update.chunk_states):
            continue  # known only from the last statistics of dead peers
        shares = update.holder_shares(running - {peer.label})
        if update.round < swarm.replication.latest_round:  # this owner is still training
            shares = [0.0] * len(shares)
        rows.append(_UpdateRow(peer.label, shares, sum(shares) / max(1, len(shares))))
    return rows


def _peer_rows(swarm: SwarmState, peer: PeerState) -> list[_UpdateRow]:
    """Show a single peer's progress: complete, partial, available from a neighbour, or not."""
    rows = []
    for update in peer.other_updates:
        levels = [
            {"#": 1.0, "+": 0.6}.get(state, 0.1 if available else 0.0)
            for state, available in zip(update.chunks, update.available, strict=True)
        ]
        order = [n for n in chunks_by_importance(update) if update.chunks[n] != "-"]
        share = update.bytes_verified / update.bytes_total if update.bytes_total else 0.0
        if len(order) < len(levels):  # in the mode fragment
            share = update.chunks.count("#") / max(1, len(order))
        rows.append(_UpdateRow(swarm.name_of(update.owner), [levels[n] for n in order], share))
    return rows


def _legend(full_means: str, width: int, glyphs: GlyphSet) -> Line:
    """Explain the order of the chunks and the shades, as far as the width allows."""
    title = "chunks by owner, important first"
    key = f"{title}  {glyphs.shades[0]} nowhere  {glyphs.shades[-1]} {full_means}"
    fitting = (each for each in (key, title, "important first") if len(each) <= width)
    return Line((next(fitting, ""), "dim"))


def _update_line(row: _UpdateRow, label: int, cells: int, glyphs: GlyphSet) -> Line:
    drawn = "".join(glyphs.shade(level) for level in resample(row.levels, cells))
    share = f"{row.share:>{SHARE_WIDTH}.0%}"
    return Line((fitted(row.owner, label) + " ", ""), (drawn, BUSY), (share, ""))
