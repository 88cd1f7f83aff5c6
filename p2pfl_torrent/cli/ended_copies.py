"""Ends the wait for copies that ``p2pfl-torrent run`` or the testnet will not start again."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.statistics import PeerEvent, WaitingForAbsent
from p2pfl_torrent.wording import duration, named


class EndedCopies:
    """Creates the file ``go-on`` for each copy that waits in vain, as the user of a site would.

    Args:
        state_dirs: of all copies, by name.
    """

    def __init__(self, state_dirs: Mapping[str, Path]) -> None:
        self._state_dirs = state_dirs
        self._waits: dict[str, WaitingForAbsent] = {}
        self._reported: set[str] = set()

    def handle_event(self, name: str, event: PeerEvent) -> None:
        """Process a copy's event."""
        if isinstance(event, WaitingForAbsent) and event.go_on_file:
            self._waits[name] = event

    def go_on_without(self, ended: Mapping[str, str]) -> str:
        """End the waits for some copies, given their names by PeerId.

        Returns:
            What real sites would do; empty if there is nothing new to report.
        """
        names, seconds = set(), 0.0
        for name, wait in list(self._waits.items()):
            if gone := [peer for peer in wait.causes if peer in ended]:
                with suppress(OSError):  # a fault may have filled the disk; the next call retries
                    file = self._state_dirs[name] / Path(wait.go_on_file).name
                    file.write_text("\n".join(gone), encoding="utf-8")
                    del self._waits[name]
                names |= {ended[peer] for peer in gone} - self._reported
                seconds = wait.in_seconds
        if not names:
            return ""
        self._reported |= names
        return (
            f"This rehearsal goes on without {named(sorted(names))}. Real sites would wait up to "
            f"{duration(seconds)} for a restart (federate.absence_timeout)."
        )
