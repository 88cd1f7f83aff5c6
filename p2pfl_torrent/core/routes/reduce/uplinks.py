"""Keeps the uplinks of the members, by which they share the work of a round.

Members must agree on these rates, or each might wait for another to lead a chunk. So a rate that
changes counts only from the next round on, and measured rates count only once every member has
reported one: members of earlier versions know only the rates that users have set.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from p2pfl_torrent.core.exchange.exchange_events import FetcherOpened, ToFetcher
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import MAX_UPLINK, Uplink, UplinkReport
from p2pfl_torrent.core.transfer.transfer_effects import TransferEffect

REPORT_REVISION = 2  # of the protocol; the first that has UplinkReport
RECEIVED_REVISION = 4  # the first that has Received, and that balances the roles in committees
COMPLAINT_REVISION = 10  # the first that has Complaints, and leaves a chunk to its lead
PAIR_REVISION = 11  # the first in which two members act in place of each other again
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
        self._revisions: dict[PeerId, int] = {}  # of fetchers, and of members that were fetchers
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
        self._revisions[fetcher.peer] = fetcher.revision
        if fetcher.revision >= REPORT_REVISION and self._local in self._reports:
            effects.append(ToFetcher(fetcher.peer, self._reports[self._local]))
        return effects

    def all_have(self, revision: int, peers: Iterable[PeerId]) -> bool:
        """Whether none of these peers is known to have an earlier revision of the protocol."""
        return all(self._revisions.get(peer, revision) >= revision for peer in peers)

    def measured(self, peer: PeerId) -> int:
        """Return the latest rate of a peer that follows its transfers; 0 for any other peer."""
        can_follow = peer == self._local or self._revisions.get(peer, 0) >= RECEIVED_REVISION
        is_measured = peer in self._reports and peer not in self._configured
        return self._reports[peer].next_rate if can_follow and is_measured else 0

    def report(self, rate: int, round: int) -> list[TransferEffect]:
        """Set this peer's rate, and return the reports to send. Only the first counts at once."""
        rate, old = min(max(1, rate), MAX_UPLINK), self._reports.get(self._local)
        if old is None:
            report = UplinkReport(rate, rate, 0)
        else:
            report = UplinkReport(old.next_rate, rate, round + 1)
        self._reports[self._local] = report
        readers = (peer for peer, each in self._revisions.items() if each >= REPORT_REVISION)
        return [ToFetcher(peer, report) for peer in sorted(readers)]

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

    def begin_round(self, peers: Container[PeerId]) -> None:
        """Accept further reports, and forget the revisions of all but some peers."""
        self._revisions = {peer: each for peer, each in self._revisions.items() if peer in peers}
        self._num_reports.clear()

    def remove(self, peer: PeerId) -> None:
        """Forget a holder that is no member."""
        for known in (self._configured, self._reports, self._num_reports):
            known.pop(peer, None)
