"""Warns of members whose updates count with too few layers, round after round."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfl_torrent.core.genesis import RoundTerms
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.wording import named

SHALLOW_SHARE = 0.03  # of an update's bytes; between four layers and ``MIN_AVERAGE_DEPTH``
SHALLOW_ROUNDS = 4  # in a row; the first rounds still find out what the links carry


class ShallowUpdates:
    """Counts the rounds in a row in which little of each member's update has counted."""

    def __init__(self, local: PeerId, layout: Layout, terms: RoundTerms) -> None:
        self._local = local
        self._is_depth_chosen = bool(layout.compression.progressive_share)
        self._has_deadline = terms.is_set("exchange_timeout")
        self._rounds: dict[PeerId, int] = {}

    def warnings(self, report: RoundReport) -> Iterator[WarningIssued]:
        """Count a finished round, and yield a warning if a member has been shallow for too long."""
        if self._is_depth_chosen or not report.counted:
            return
        shallow = (each for each in report.owners if each.merged and each.depth < SHALLOW_SHARE)
        self._rounds = {each.owner: self._rounds.get(each.owner, 0) + 1 for each in shallow}
        members = [member for member, count in self._rounds.items() if count >= SHALLOW_ROUNDS]
        if not members:
            return
        names = named(["this site" if member == self._local else member for member in members])
        deadline = ", and raise bittorrent.timeout" if self._has_deadline else ""
        message = (
            f"In rounds {report.round - SHALLOW_ROUNDS + 1} to {report.round}, a slow link has "
            f"let less than {SHALLOW_SHARE:.0%} of the updates of {names} count, so the model may "
            "learn too little from that data. To wait for more in the next run, set "
            f"chunk.progressive_share to 0.05 at every peer{deadline}."
        )
        yield WarningIssued("shallow updates", message)
