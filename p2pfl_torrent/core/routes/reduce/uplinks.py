"""Keeps the uplinks of the members, by which they share the work of a round.

Members must agree on these rates, or each might wait for another to lead a chunk. So a rate that
changes counts only from a later round on, and measured rates count only once every member has
reported one: members of earlier versions know only the rates that users have set.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from p2pfl_torrent.core.exchange.exchange_events import FetcherOpened, ToFetcher
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import MAX_UPLINK, Uplink, UplinkReport
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect

REPORT_REVISION = 2  # of the protocol; the first that has UplinkReport
ROUNDS_AHEAD = 2  # every member receives a report before it can begin this many rounds later
LEAST_CHANGE = 1.5  # times the reported rate; a smaller change may be noise
MAX_REPORTS = 4  # by one member in a round; a correct member sends one with each connection


class Uplinks:
    """The uplinks that members have announced, this peer's own included.

    Args:
        configured: this peer's ``network.uplink`` in bytes per second; 0 if it is not set.
    """

    def __init__(self, local: PeerId, configured: int) -> None:
        self._local = local
        self._configured = {local: configured} if configured else {}
        self._reports = {local: UplinkReport(configured, configured, 0)} if configured else {}
        self._readers: set[PeerId] = set()  # the fetchers that can read reports
        self._last_measured = 0
        self._num_reports: Counter[PeerId] = Counter()  # in the current round

    def rates(self, members: Mapping[PeerId, int], round: int) -> Mapping[PeerId, int]:
        """Return the known rates in a round, given the round from which each member takes part."""
        if all(peer in self._reports for peer, first in members.items() if first <= round):
            return self.reported(round)
        return self._configured

    def reported(self, round: int) -> Mapping[PeerId, int]:
        """Return the rates in a round of the peers that have sent a report."""
        return {peer: report.rate_in(round) for peer, report in self._reports.items()}

    def greet(self, fetcher: FetcherOpened) -> list[TransferEffect]:
        """Return the messages with this peer's uplink for a fetcher that has connected."""
        effects: list[TransferEffect] = []
        if self._local in self._configured:
            effects.append(ToFetcher(fetcher.peer, Uplink(self._configured[self._local])))
        self._readers.discard(fetcher.peer)
        if fetcher.revision >= REPORT_REVISION:
            self._readers.add(fetcher.peer)
            if self._local in self._reports:
                effects.append(ToFetcher(fetcher.peer, self._reports[self._local]))
        return effects

    def add_measured(self, rate: int, round: int) -> list[TransferEffect]:
        """Take a measurement of this peer's uplink, and return the reports to send.

        The better of the last two counts, since other traffic can spoil one.
        """
        best, self._last_measured = min(max(1, rate, self._last_measured), MAX_UPLINK), rate
        old = self._reports.get(self._local)
        if old is None:
            report = UplinkReport(best, best, 0)
        elif round < old.next_round or 1 / LEAST_CHANGE < best / old.next_rate < LEAST_CHANGE:
            return []
        else:
            report = UplinkReport(old.next_rate, best, round + ROUNDS_AHEAD)
        self._reports[self._local] = report
        return [ToFetcher(peer, report) for peer in sorted(self._readers)]

    def add(self, peer: PeerId, message: Uplink | UplinkReport) -> bool:
        """Take a holder's message, and return whether it is new."""
        if isinstance(message, Uplink):
            is_new = peer not in self._configured
            self._configured.setdefault(peer, message.rate)
            return is_new
        if message == self._reports.get(peer) or self._num_reports[peer] >= MAX_REPORTS:
            return False
        self._num_reports[peer] += 1
        self._reports[peer] = message
        return True

    def begin_round(self, fetchers: set[PeerId]) -> None:
        """Forget the fetchers that are gone, and accept further reports."""
        self._readers &= fetchers
        self._num_reports.clear()

    def remove(self, peer: PeerId) -> None:
        """Forget a holder that is no member."""
        for known in (self._configured, self._reports, self._num_reports):
            known.pop(peer, None)
