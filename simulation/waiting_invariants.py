"""The invariants about who counts in a round, and how long the others wait.

Their facts come from the simulated world, never from the roster of the peer that is checked.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Set

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.membership.groups import form_groups
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.everybody import EverybodyRoute
from simulation.faulty_network import FaultyNetwork
from simulation.invariants import Invariants
from simulation.simulated_process import SimulatedProcess
from simulation.wait_watch import WaitWatch

RETURN_SECONDS = 60.0  # after a fault, within which all must wait for a member again
IDLE_TIMEOUTS = 1.6  # exchange time-outs: one with its extension, and the time to notice a fault
NAMES = ("explains_its_waits", "waits_only_for_work", "counts_who_works", "counts_who_returns")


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
        exemptions: for each invariant that was ever switched off, the first reason.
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
        self.exemptions: dict[str, str] = {}
        self._least_patience, self._most_patience = patience
        self._impatience = ""  # why rounds before ``_patient_from`` need not wait
        self._patient_from: float = 0
        self._collected_at: dict[int, float] = {}  # of the last update in a round's first result
        self._first_fault_at: dict[int, float] = {}  # by round

    def record_fault(self, *, is_calm: bool) -> None:
        """Record that a fault has begun or ended."""
        self._check_patience()
        self.calm_since = self.network.now if is_calm else math.inf
        round = max((process.round for process in self.network.running()), default=0)
        self._first_fault_at.setdefault(round, self.network.now)

    def record_impatience(self, reason: str) -> None:
        """Expect no patience until all members have counted in a round again."""
        self._impatience = reason
        self._patient_from = math.inf

    def _check_patience(self) -> None:
        """Notice when the faults of two rounds have outlasted the patience."""
        last = max(self._first_fault_at, default=0)
        times = [at for round, at in self._first_fault_at.items() if round >= last - 1]
        if times and self.calm_since == math.inf:
            if self.network.now + RETURN_SECONDS > min(times) + self._least_patience:
                self.record_impatience("long fault")

    def _record_exemption(self, invariant: str, reasons: Mapping[str, bool]) -> bool:
        """Record if a deadline or one of these reasons switches an invariant off; return that."""
        for reason, applies in {"deadline": self.terms.has_deadline, **reasons}.items():
            if applies:
                self.exemptions.setdefault(invariant, reason)
                return True
        return False

    def explains_its_waits(self, watch: WaitWatch, running: Collection[PeerId]) -> None:
        """In every phase, a wait has a printed reason and limit; the limit or `go-on` ends it."""
        if (found := watch.check(running)) is not None:
            peer, problem = found
            raise self._violation(self.network.process(peer), problem)

    def waits_only_for_work(self, process: SimulatedProcess) -> None:
        """Without a deadline, no peer waits longer than one time-out while nobody works."""
        if self._record_exemption("waits_only_for_work", {}):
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
        reasons = {"recent fault": self.calm_since > since, **self._round_exemptions(close)}
        if self._record_exemption("counts_who_works", reasons):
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
        everybody = list(map(self.network.process, self.network.nodes))
        reasons = {
            "no patience": not self._least_patience,
            "fault before round 1": not self.founders,
            self._impatience: close.round < self._patient_from,
            "ban": any(each.banned for each in everybody),  # a banned lead cannot collect updates
            "finished peer": any(each.has_finished for each in everybody),  # it does not stay
            **self._round_exemptions(close),
        }
        awaited = self.founders - self.excused
        if self._record_exemption("counts_who_returns", reasons):
            self._renew_patience(close, awaited)
            return
        for other in self._uncounted(process, close):
            if {process.name, other.name} <= awaited:
                raise self._violation(process, f"{other.name} was not waited for")

    def _renew_patience(self, close: ev.CloseRound, awaited: Set[PeerId]) -> None:
        """Expect patience again after a round in which all have counted, with no fault open."""
        on_time = {
            each.manifest.owner
            for each in close.contributions
            if each.manifest.round == close.round
        }
        if self.calm_since < self._patient_from == math.inf and awaited <= on_time:
            self._patient_from = close.round + 1
            self._first_fault_at.clear()

    def _trainers(self, round: int) -> set[PeerId]:
        return self.drawn.get(round, set()) if self.terms.sample else set(self.network.nodes)

    def _round_exemptions(self, close: ev.CloseRound) -> dict[str, bool]:
        least = self.network.genesis.terms.least_updates()
        return {
            "restart with secrets": close.round in self.spoilt_rounds,
            "too few": len(self._trainers(close.round) - self.excused) < least,
        }

    def _uncounted(
        self, process: SimulatedProcess, close: ev.CloseRound
    ) -> Iterator[SimulatedProcess]:
        """Yield the peers whose updates belong into a peer's result, and are not in it."""
        terms, route = self.network.genesis.terms, process.machine.route
        group_of = form_groups((), terms.topology, terms.seed).group_of
        for peer in sorted(self._trainers(close.round) - _counted(close)):
            is_needed = not isinstance(route, EverybodyRoute) or (
                route.chunks_fetched_by(process.name, peer, close.round).count
            )
            if is_needed and group_of(peer) == group_of(process.name):
                yield self.network.process(peer)


def _counted(close: ev.CloseRound) -> set[PeerId]:
    return {each.manifest.owner for each in close.contributions if each.status == "complete"}
