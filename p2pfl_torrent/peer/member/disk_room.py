"""Estimates the disk space that a run needs, and compares it with what the site has."""

import shutil
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.model.chunking import MASKED_VALUE_BYTES, Layout
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.store.kept_arrays import MAX_COPIED_BYTES
from p2pfl_torrent.wording import size

FOLDERS = ("checkpoints", "updates")  # of the state directory; the estimate is for their files
RING_NEIGHBOURS = 2  # assumed where a peer fetches only from its neighbours


def needed_bytes(plan: Plan, config: PeerConfig) -> int:
    """Return about the peak size of a state directory in a healthy run."""
    members = config.federate.client_num if config.bittorrent.enable else 1
    checkpoints = plan.kept_checkpoints * plan.state.nbytes
    update = _file_bytes(plan.layout)
    if plan.shares_averages:
        updates = 2 - 1 / members  # its own, and its share of each other one
        return round(checkpoints + updates * update + 2 * _file_bytes(plan.layout.averages))
    fetched = MODES[plan.terms.mode].updates_per_round(
        min(members - 1, RING_NEIGHBOURS), members, config.federate.fragment_share
    )
    rounds = 1 + max(config.storage.keep_rounds, plan.terms.rounds.max_staleness)
    share = plan.layout.compression.progressive_share or 1  # fast links carry exact values
    updates = min(rounds, config.federate.total_round_num) * (1 + fetched) * share
    return round(checkpoints + 2 * plan.state.nbytes + updates * update)


def _file_bytes(layout: Layout) -> int:
    chunks = range(len(layout.chunks))
    if layout.is_masked:
        return MASKED_VALUE_BYTES * sum(map(layout.count_words, chunks))
    if layout.compression.is_plain or layout.compression.is_layered:
        return layout.spec.nbytes
    return sum(layout.chunk_format(chunk).size for chunk in chunks)


class DiskRoom:
    """The need and the free space of one state directory."""

    def __init__(self, state_dir: Path, plan: Plan, config: PeerConfig) -> None:
        self._state_dir = state_dir
        self._needed = needed_bytes(plan, config)
        # While a peer joins, a nameless copy of a large model takes space on the same disk.
        self._start_copy = plan.model.nbytes if plan.model.nbytes > MAX_COPIED_BYTES else 0

    def check(self) -> WarningIssued | None:
        """Return a warning if the disk of a peer that is joining is too small."""
        free = self._free()
        if free is None or free + self._start_copy + self._used() >= self._needed:
            return None
        message = f"This site's disk will probably fill up, and stall the run. {self.describe()}"
        return WarningIssued("small disk", message)

    def describe(self) -> str:
        """Return sentences with the need, the free space and the remedy."""
        free = self._free()
        rest = "" if free is None else f", and {size(free)} more are free"
        return (
            f"The run needs about {size(self._needed)} in {self._state_dir}. It has "
            f"{size(self._used())} there{rest}. If you cannot free enough, stop the site, move any "
            "state directory to a larger disk, and set state_dir to that place."
        )

    def _free(self) -> int | None:
        with suppress(OSError):
            usage = shutil.disk_usage(self._state_dir)
            if usage.total:  # some network drives report no size
                return usage.free
        return None

    def _used(self) -> int:
        used = 0
        for folder in FOLDERS:
            with suppress(OSError):  # a round may delete a file meanwhile
                for path in (self._state_dir / folder).iterdir():
                    used += path.stat().st_size
        return used
