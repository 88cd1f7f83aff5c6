"""Ends the wait for copies that ``p2pfl-torrent run`` or the testnet will not start again."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.statistics import Left, MemberChanged, PeerEvent, RoundFinished, WaitingForAbsent
from p2pfl_torrent.wording import duration, named

LONG_WAIT = 300.0  # seconds; a rehearsal shows a shorter wait of too few copies as it is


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
        if isinstance(event, WaitingForAbsent):
            self._waits[name] = event
        elif isinstance(event, RoundFinished | Left):
            self._waits.pop(name, None)
        elif isinstance(event, MemberChanged) and name in self._waits:
            if event.change in ("joined", "returned") and event.member in self._waits[name].causes:
                del self._waits[name]  # the copy reports it again if it waits for others

    def take_stranded(self, ended: Mapping[str, str]) -> dict[str, str]:
        """Return the copies that cannot go on without the ended ones, each with the reason."""
        found = {}
        for name, wait in list(self._waits.items()):
            is_needed = not wait.go_on_file and wait.in_seconds > LONG_WAIT
            if is_needed and wait.causes.keys() <= ended.keys() and name not in ended.values():
                del self._waits[name]
                whom = named(sorted(ended[peer] for peer in wait.causes))
                found[name] = (
                    f"too few members were left. A real site would wait up to "
                    f"{duration(wait.in_seconds)} for {whom}."
                )
        return found

    def go_on_without(self, ended: Mapping[str, str]) -> str:
        """End the waits for some copies, given their names by PeerId.

        Returns:
            What real sites would do; empty if there is nothing new to report.
        """
        names, seconds = set(), 0.0
        for name, wait in list(self._waits.items()):
            if wait.go_on_file and (gone := [peer for peer in wait.causes if peer in ended]):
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
