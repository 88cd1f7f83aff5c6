"""The log of a run, as people and the suite's tests read it."""

import logging
from collections.abc import Sequence

from p2pfl_torrent import RoundFinished, TrainingProgress
from p2pfl_torrent.core.user_events import ChoiceMade
from tests.virtual.sites import Site
from tests.virtual.world import timeline

DECISIONS = "p2pfl_torrent.drivers.exchange_driver"  # logs what peers sign and take, and why


class RunLog(logging.Handler):
    """Collects from now on what the library logs, and merges it with the sites' histories.

    Attributes:
        errors: the messages that were logged as errors.
    """

    def __init__(self, sites: Sequence[Site]) -> None:
        super().__init__()
        self.errors: list[str] = []
        self._sites = sites
        self._decisions: list[tuple[float, str]] = []
        logging.getLogger(DECISIONS).setLevel(logging.DEBUG)
        logging.getLogger("p2pfl_torrent").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR:
            self.errors.append(self.format(record))
        elif record.name == DECISIONS:
            self._decisions.append((timeline.now, record.getMessage()))

    def lines(self) -> list[str]:
        """Return a line for each event, in the order of their times."""
        entries = [
            (when, f"{site.name} {describe_event(what)}")
            for site in self._sites
            for when, what in site.history
            if not isinstance(what, TrainingProgress)
        ]
        entries = sorted([*entries, *self._decisions], key=lambda entry: entry[0])
        return [self.with_names(f"{when:8.3f} {text}") for when, text in entries]

    def with_names(self, text: str) -> str:
        """Replace the sites' PeerIds, also shortened ones, by their names."""
        for site in self._sites:
            text = text.replace(site.id, site.name).replace(site.id[-6:], site.name)
        return text


def describe_event(event: object) -> str:
    if isinstance(event, ChoiceMade):
        return f"chose in round {event.round}: {event.subject}, {event.choice}: {event.reason}"
    if not isinstance(event, RoundFinished):
        return str(event)
    report = event.report
    owners = " ".join(
        f"{each.owner}:{each.status}{'(rebased)' * each.is_rebased}"
        f":{each.chunks}/{each.total}:{each.depth:.0%}"
        for each in report.owners
    )
    group = "" if report.group is None else f", group {report.group}"
    return (
        f"ROUND {report.round}: {report.closed_by} after {report.seconds:.1f} s, model "
        f"{report.model_hash[:8]}, download {report.download_seconds:.1f} s, {owners}{group}"
    )
