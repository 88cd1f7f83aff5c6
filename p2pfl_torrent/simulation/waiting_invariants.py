"""The invariants about who counts in a round without a deadline, and how long the others wait.

Their facts come from the simulated world, never from the roster of the peer that is checked.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.groups import form_groups
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from p2pfl_torrent.simulation.faulty_network import FaultyNetwork
from p2pfl_torrent.simulation.invariants import Invariants
from p2pfl_torrent.simulation.simulated_process import SimulatedProcess

RETURN_SECONDS = 60.0  # after a fault, within which all must wait for a member again
IDLE_TIMEOUTS = 1.6  # exchange time-outs: one with its extension, and the time to notice a fault


class WaitingInvariants(Invariants):
    """Adds the invariants about waiting.

    Args:
        patience: the least and the most seconds for which a round must wait for a lost member.

    Attributes:
        calm_since: when the last fault has ended; infinite during one.
        worked_until: until when any peer trains or downloads.
        hang_limits: for each peer whose program hangs, how long the others may wait for it.
        drawn: round -> the members that have drawn themselves, and so train in it.
        founders: the peers that have begun the run together, before any fault.
        excused: the peers that have lied, hung, lost their disks, or gone for good.
        spoilt_rounds: those in which a peer has restarted after it had drawn secrets.
    """

    def __init__(
        self, network: FaultyNetwork, *, is_ample: bool, patience: tuple[float, float]
    ) -> None:
        super().__init__(network, is_ample=is_ample)
        self.calm_since, self.worked_until = -math.inf, 0.0
        self.hang_limits: dict[PeerId, float] = {}
        self.drawn: dict[int, set[PeerId]] = {}
        self.founders: set[PeerId] = set()
        self.excused: set[PeerId] = set()
        self.spoilt_rounds: set[int] = set()
        self._least_patience, self._most_patience = patience
        self._collected_at: dict[int, float] = {}  # of the last update in a round's first result
        self._first_fault_at: dict[int, float] = {}  # by round

    def record_fault(self, *, is_calm: bool) -> None:
        """Record that a fault has begun or ended."""
        self._check_patience()
        self.calm_since = self.network.now if is_calm else math.inf
        round = max((process.round for process in self.network.running()), default=0)
        self._first_fault_at.setdefault(round, self.network.now)

    def _check_patience(self) -> None:
        """Expect no patience any more once the faults of two rounds have outlasted it."""
        last = max(self._first_fault_at, default=0)
        times = [at for round, at in self._first_fault_at.items() if round >= last - 1]
        if times and self.calm_since == math.inf:
            if self.network.now + RETURN_SECONDS > min(times) + self._least_patience:
                self._least_patience = 0.0

    def waits_only_for_work(self, process: SimulatedProcess) -> None:
        """Without a deadline, no peer waits longer than one time-out while nobody works."""
        if self.terms.has_deadline or process.machine.state.phase != "exchanging":
            return
        allowed = IDLE_TIMEOUTS * self.terms.exchange_timeout
        allowed += max(self.hang_limits.values(), default=0.0)
        lost_until = max(self.killed_at.values(), default=-math.inf) + self._most_patience
        if self.network.now > max(self.worked_until, self.calm_since, lost_until) + allowed:
            raise self._violation(process, "a peer waits although nobody works")

    def counts_who_works(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """Without a deadline, every member that works counts, unless it came back too late."""
        published = self.published.get(close.round, {})
        times = [published[peer] for peer in _counted(close) & published.keys()]
        last = max(times or published.values(), default=self.network.now)
        since = min(last, self._collected_at.setdefault(close.round, last)) - RETURN_SECONDS
        if self.terms.has_deadline or self.calm_since > since:
            return
        for other in self._uncounted(process, close):
            has_returned = other.joined_at > RETURN_SECONDS or other.first_round != 1
            is_excused = has_returned and not 0 < other.first_round < close.round
            # A peer that has skipped this round must have announced that.
            own = other.members.get(other.name)
            is_excused |= self.calm_since > 0 and (own is None or own.joined_round > close.round)
            if not (is_excused or other.killed or other.has_lied) and other.hangs_until < since:
                raise self._violation(process, f"{other.name} has worked, and has not counted")

    def counts_who_returns(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """Without a deadline, a member that returns in time counts in every round."""
        self._check_patience()
        if self.terms.has_deadline or not self._least_patience:
            return
        everybody = list(map(self.network.process, self.network.nodes))
        if any(each.banned for each in everybody):
            return  # a lead that is banned for corrupt data cannot collect all updates
        if any(each.has_finished for each in everybody):
            return  # a finished peer stays only for `bittorrent.linger`
        for other in self._uncounted(process, close):
            if {process.name, other.name} <= self.founders - self.excused:
                raise self._violation(process, f"{other.name} was not waited for")

    def _uncounted(
        self, process: SimulatedProcess, close: ev.CloseRound
    ) -> Iterator[SimulatedProcess]:
        """Yield the peers whose updates belong into a peer's result, and are not in it."""
        terms, route = self.network.genesis.terms, process.machine.route
        group_of = form_groups((), terms.topology, terms.seed).group_of
        members = self.drawn.get(close.round, set()) if self.terms.sample else self.network.nodes
        if (
            close.round in self.spoilt_rounds
            or len({*members} - self.excused) < terms.least_updates()
        ):
            return
        for peer in sorted(set(members) - _counted(close)):
            is_needed = not isinstance(route, EverybodyRoute) or (
                route.waits_for(peer, close.round)
                and route.chunks_to_fetch(peer, close.round).count
            )
            if is_needed and group_of(peer) == group_of(process.name):
                yield self.network.process(peer)


def _counted(close: ev.CloseRound) -> set[PeerId]:
    return {each.manifest.owner for each in close.contributions if each.status == "complete"}
