"""Writes the run directory during ``agree``, so that ``watch`` shows which sites are missing."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import replace

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.membership.site_table import SiteFacts
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import Left
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.outputs.run_outputs import export_metrics, record_run
from p2pfl_torrent.peer.outputs.site_tracker import TableLog
from p2pfl_torrent.peer.peer_runner import only_error


class MeetingLog:
    """Logs the table of sites of a peer that has no swarm yet."""

    def __init__(self, local: LocalPeer) -> None:
        self._local = local
        self._log = TableLog(local.config, local.feed.emit)
        if name := local.config.swarm.site_name:
            self._log.names.setdefault(local.id, name)
        self._present: Collection[PeerId] = ()

    @asynccontextmanager
    async def recording(self) -> AsyncIterator[None]:
        """Serve metrics and write the run directory during the block, also how it has ended."""
        local = self._local
        endpoint = replace(local.config.metrics, tensorboard_dir="")  # there are no curves yet
        async with (
            record_run(local.config.storage.run_dir, local.feed, self._snapshot),
            export_metrics(endpoint, local.feed, self._snapshot),
        ):
            try:
                yield
            except BaseException as group:
                error = only_error(group)  # its text is not logged, since it may reveal data
                name = type(error).__name__ if isinstance(error, P2PFLError) else ""
                local.feed.emit(Left("stopped before the sites had agreed", name))
                raise
            self._report("preparing")

    def note_present(self, present: Collection[PeerId]) -> None:
        """Record which other sites are here."""
        self._present = present
        self._report("agreeing")

    def _report(self, state: str) -> None:
        names = self._log.names
        states = dict.fromkeys([self._local.id, *self._present], state)
        absent = names.keys() - states.keys()
        if state == "preparing":  # they may have agreed and left since the last look
            states.update(dict.fromkeys(absent, ""))
            absent = set()
        self._log.update(SiteFacts(self._local.id, names, states, blocking=absent))
        self._log.emit_changes()

    def _snapshot(self) -> PeerStatistics:
        """Return statistics with only the table. ``attach`` may yet set the number of rounds."""
        return PeerStatistics(
            self._local.id, swarm="", round=0, total_rounds=0,
            phase="joining", deadline_in=None, members=(), dead=(), topology="", neighbours=(),
            progress=(), completeness=0.0, bytes_down=0, bytes_up=0, bytes_duplicate=0,
            bytes_control_down=0, bytes_control_up=0, requests_sent=0, blocks_refused=0,
            sites=self._log.table,
        )  # fmt: skip
