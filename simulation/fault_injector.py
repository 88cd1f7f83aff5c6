"""The faults of a simulated run: drawn from a seed, written as text, and injected in time."""

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.membership.statements import Farewell
from p2pfl_torrent.core.peers import PeerId
from simulation.faulty_network import FaultyNetwork
from simulation.invariant_checker import InvariantChecker
from simulation.membership_rpc import BootstrapNode
from simulation.simulated_jobs import CHEATS
from simulation.simulated_links import SharedLinks
from simulation.simulated_process import LEAVE_SECONDS, SimulatedProcess

MIN_RUNNING = 3  # peers that keep running in a larger swarm; "decimate" spares only two
FIRST_CONTACT = 2.0  # seconds after the start by which the first peers have found each other
RETRY_SECONDS = 5.0  # between two searches for a victim
SLOWDOWN = 20.0  # factor
FAULT_SHARE = 0.75  # share of the run in which faults begin, so that their consequences show

KINDS = {
    "crash": "a peer is killed and restarts with its disk",
    "stop": "a peer is stopped by a signal and restarts with its disk",
    "wipe": "a peer is killed and restarts with only its key",
    "gone": "a peer is killed and does not come back",
    "freeze": "a peer's process stands still for a while",
    "slow": "a peer's link is 20 times slower for a while",
    "leave": "a peer leaves the swarm",
    "join": "a new peer joins",
    "cut": "some peers cannot reach the others for a while",
    "outage": "one peer cannot reach the others for a while",
    "hang": "a peer's program hangs in its next training for a while",
    "jump": "a peer's clock jumps forward",
    "door": "the bootstrap node fails",
    "corrupt": "a peer corrupts what it sends for a while",
    "twofaced": "a peer signs two updates for each round for a while",
    "cheat": "in mode reduce, a peer falsifies the averages that it signs for a while",
    "decimate": "all peers but two are killed and restart with their disks",
}
SWARM_WIDE = ("cut", "door", "decimate")  # their number does not depend on that of the peers
FOR_GOOD = ("gone", "leave")
EXCUSED = (*FOR_GOOD, "wipe", "hang", "corrupt", "twofaced", "cheat")  # the victim need not count


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault of a run.

    Attributes:
        at: virtual seconds since the start.
        who: selects the peer, or how many peers are cut off: from 0 up to, but not including, 1.
        seconds: duration, or by how much a clock jumps.
    """

    at: float
    kind: str
    who: float
    seconds: float

    def __str__(self) -> str:
        return f"{self.at} {self.kind} {self.who} {self.seconds}"

    def describe(self) -> str:
        """Return a description for users."""
        return f"at {self.at:.1f} s, for {self.seconds:.1f} s: {self.kind}, {KINDS[self.kind]}"


def parse_fault(text: str) -> Fault:
    """Return the fault that ``str`` has written.

    Raises:
        ConfigError: the text is not a fault.
    """
    try:
        at, kind, who, seconds = text.split()
        fault = Fault(float(at), kind, float(who), float(seconds))
    except ValueError:
        fault = Fault(0.0, "", 0.0, 0.0)
    if fault.kind not in KINDS or not 0 <= fault.who < 1 or min(fault.at, fault.seconds) < 0:
        raise ConfigError(
            f"--mishap {text!r} is not a fault: write the second at which it begins, its kind "
            f"({', '.join(KINDS)}), a number from 0 to 0.999 that selects the peer, and its "
            "duration in seconds."
        )
    return fault


def draw_faults(
    means: Mapping[str, tuple[float, float, float]],
    peers: int,
    rounds: int,
    duration: float,
    rng: random.Random,
) -> list[Fault]:
    """Draw the faults of a run, and return them in order of time.

    Args:
        means: see ``Scenario.faults``.
        duration: expected seconds of all rounds.
    """
    faults = []
    for kind, (number, shortest, longest) in means.items():
        scale = 1.0 if kind in SWARM_WIDE else max(peers, MIN_RUNNING + 1) / 10
        mean = number * scale * rounds / 10
        for _ in range(int(mean) + (rng.random() < mean % 1)):
            at, seconds = rng.uniform(0.0, FAULT_SHARE * duration), rng.uniform(shortest, longest)
            # Rounded, so that the fault's text describes it exactly.
            who = rng.randrange(1000) / 1000
            faults.append(Fault(round(at, 2), kind, who, round(seconds, 2)))
    return sorted(faults, key=lambda fault: (fault.at, fault.kind, fault.who))


class Run(Protocol):
    """What faults change of a ``SimulatedRun``."""

    network: FaultyNetwork
    links: SharedLinks
    checker: InvariantChecker
    bootstrap_node: BootstrapNode

    def add_peer(self) -> PeerId: ...
    def start(self, peer: PeerId, *, has_disk: bool = True) -> None: ...


class FaultInjector:
    """Injects each fault into a run at its time.

    Args:
        spares_peers: whether to skip faults that would leave few peers running. If not, a fault
            that finds no victim begins as soon as another fault has ended.

    Attributes:
        num_open: faults that have not ended, including those that have not begun.
        skipped: faults that were not injected, because too few peers would have been left.
    """

    def __init__(self, run: Run, faults: Iterable[Fault], *, spares_peers: bool) -> None:
        self._spares_peers = spares_peers
        self._run = run
        self._network = run.network
        self.num_open = 0
        self.skipped: list[Fault] = []
        self._peer_faults = {
            "crash": self._crash,
            "stop": self._stop,
            "wipe": self._wipe,
            "gone": self._kill,
            "freeze": self._freeze,
            "slow": self._slow_down,
            "leave": self._leave,
            "outage": self._disconnect,
            "hang": self._hang,
            "jump": self._advance_clock,
            "corrupt": self._corrupt,
            "twofaced": self._equivocate,
            "cheat": self._cheat,
        }
        self._swarm_faults = {
            "join": self._join,
            "cut": self._partition,
            "door": self._stop_bootstrap_node,
            "decimate": self._decimate,
        }
        for fault in faults:
            self.num_open += 1
            self._network.at(fault.at, lambda fault=fault: self._begin(fault))  # type: ignore[misc]

    def _present(self) -> list[SimulatedProcess]:
        return [process for process in self._network.running() if not process.has_left]

    def _num_spared(self, fault: Fault) -> int:
        """Return how many peers must keep running when a fault kills or disturbs others."""
        terms = self._network.genesis.terms.rounds
        if fault.kind == "decimate":
            return 2 if self._spares_peers or terms.client_num > 2 else 1
        if not self._spares_peers:
            return int(fault.kind in (*FOR_GOOD, "wipe"))  # somebody must keep the weights
        spared = MIN_RUNNING if terms.client_num > MIN_RUNNING else 1
        return max(spared, terms.min_members if fault.kind in FOR_GOOD else 0)

    def _begin(self, fault: Fault) -> None:
        present = self._present()
        has_victim = len(present) > self._num_spared(fault)
        is_starting = self._network.now < FIRST_CONTACT
        if not (has_victim or self._spares_peers) and (
            self._run.checker.open_faults or is_starting
        ):
            self._network.at(self._network.now + RETRY_SECONDS, lambda: self._begin(fault))
            return
        self._network.wake()
        self._run.checker.open_faults += 1
        self._run.checker.conditions_changed()
        if fault.kind in self._swarm_faults:
            self._swarm_faults[fault.kind](fault)
            return
        if has_victim:
            victim = present[int(fault.who * len(present))]
            if fault.kind in EXCUSED:
                self._run.checker.excuse(victim)
            self._peer_faults[fault.kind](victim, fault.seconds)
        else:
            self.skipped.append(fault)
            self._end()

    def _end(self, seconds: float = 0.0, action: Callable[[], object] = lambda: None) -> None:
        """End a fault after some time by calling ``action``."""

        def end() -> None:
            self._network.wake()
            action()
            self.num_open -= 1
            self._run.checker.open_faults -= 1
            self._run.checker.conditions_changed()

        self._network.at(self._network.now + seconds, end)

    def _restart(self, victim: PeerId, *, has_disk: bool) -> None:
        if self._network.process(victim).killed:
            self._run.start(victim, has_disk=has_disk)

    # --- faults of one peer ------------------------------------------------------------------

    def _crash(self, victim: SimulatedProcess, seconds: float) -> None:
        self._network.kill(victim.name)
        self._end(seconds, lambda: self._restart(victim.name, has_disk=True))

    def _stop(self, victim: SimulatedProcess, seconds: float) -> None:
        victim.membership.farewell = Farewell.STOPPED
        victim.leave()
        self._end(LEAVE_SECONDS + seconds, lambda: self._restart(victim.name, has_disk=True))

    def _wipe(self, victim: SimulatedProcess, seconds: float) -> None:
        self._network.kill(victim.name)
        self._end(seconds, lambda: self._restart(victim.name, has_disk=False))

    def _kill(self, victim: SimulatedProcess, seconds: float) -> None:
        self._network.kill(victim.name)
        self._end()

    def _freeze(self, victim: SimulatedProcess, seconds: float) -> None:
        self._network.freeze(victim)
        self._end(seconds, lambda: self._network.thaw(victim))

    def _slow_down(self, victim: SimulatedProcess, seconds: float) -> None:
        self._run.links.slow_down(victim.name, SLOWDOWN, self._network.now + seconds)
        self._end(seconds)

    def _disconnect(self, victim: SimulatedProcess, seconds: float) -> None:
        self._network.partition([victim.name])
        self._end(seconds, self._network.heal)

    def _hang(self, victim: SimulatedProcess, seconds: float) -> None:
        victim.hang_seconds = seconds
        self._end()

    def _leave(self, victim: SimulatedProcess, seconds: float) -> None:
        victim.leave()
        self._end()

    def _advance_clock(self, victim: SimulatedProcess, seconds: float) -> None:
        self._network.advance_clock(victim, seconds)
        self._end()

    def _corrupt(self, victim: SimulatedProcess, seconds: float) -> None:
        victim.corrupts = victim.has_lied = True
        self._end(seconds, lambda: setattr(victim, "corrupts", False))

    def _equivocate(self, victim: SimulatedProcess, seconds: float) -> None:
        victim.equivocates = victim.has_lied = True
        self._end(seconds, lambda: setattr(victim, "equivocates", False))

    def _cheat(self, victim: SimulatedProcess, seconds: float) -> None:
        victim.cheat, victim.has_lied = victim.rng.choice(CHEATS), True
        self._end(seconds, lambda: setattr(victim, "cheat", ""))

    # --- faults of the swarm -----------------------------------------------------------------

    def _join(self, fault: Fault) -> None:
        self._run.start(self._run.add_peer(), has_disk=False)
        self._end()

    def _partition(self, fault: Fault) -> None:
        peers = sorted(self._network.nodes)
        self._network.rng.shuffle(peers)
        self._network.partition(peers[: int(fault.who * len(peers))])
        self._end(fault.seconds, self._network.heal)

    def _stop_bootstrap_node(self, fault: Fault) -> None:
        # If it failed before the first peers have used it, they could never find each other.
        wait = max(0.0, FIRST_CONTACT - self._network.now)
        self._end(wait, lambda: setattr(self._run.bootstrap_node, "is_up", False))

    def _decimate(self, fault: Fault) -> None:
        victims = [process.name for process in self._present()[self._num_spared(fault) :]]
        if not victims:
            self.skipped.append(fault)
        for victim in victims:
            self._network.kill(victim)

        def restart_all() -> None:
            for victim in victims:
                self._restart(victim, has_disk=True)

        self._end(fault.seconds, restart_all)
