"""One simulated run: the peers of a scenario, their faults, and the check of all invariants."""

import random
import traceback
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout, update_spec, with_stages
from p2pfl_torrent.config.open_keys import AUTO, patience_of
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.exchange.exchange_events import UplinkMeasured
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.waiting import (
    LONG_ROUND,
    MAX_PATIENT_MEMBERS,
    MIN_SILENCE,
    SHORT_PATIENCE,
    TRAININGS,
)
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.secure_sums.sum_group import (
    MAX_SUM_MEMBERS,
    MIN_SUM_MEMBERS,
)
from p2pfl_torrent.core.terms.genesis import Genesis
from simulation.fault_injector import Fault, FaultInjector, draw_faults
from simulation.faulty_network import FaultyNetwork
from simulation.invariant_checker import InvariantChecker
from simulation.invariants import InvariantViolation
from simulation.membership_rpc import BootstrapNode, MembershipRpc
from simulation.run_settings import Settings, configure, draw_settings, resolve_auto
from simulation.scales import draw_logarithmically, draw_scale
from simulation.scenarios import SCENARIOS, Scenario
from simulation.simulated_links import Link, SharedLinks
from simulation.simulated_network import sign_as, verify
from simulation.simulated_process import RestingMembership, SimulatedProcess
from simulation.simulated_study import Study
from simulation.simulated_sums import SimulatedSums
from simulation.virtual_peer import VirtualPeer

DEFAULT_MODE = "swarm"
CHUNKS = 8
# float64, where the order of a sum shows. Two blocks in a chunk, so that a chunk can be incomplete.
MODEL = ModelSpec(tuple(TensorSpec(f"t{k}", "F64", (8, 8)) for k in range(CHUNKS)))
BLOCK_SIZE = 512
FRAGMENT_SHARE = 0.5  # in mode fragment, as federate.fragment_share
# The allowlist is fixed, and no member can notice that another one cheats with a masked sum.
NOT_WITH_SECURE_SUMS = ("join", "twofaced", "cheat")
JOIN_TIMEOUT = 15.0  # seconds that the first members wait for each other
MAX_DURATION = 15.0  # times the usual duration of a run; one that takes longer is stuck
SETTLING_SECONDS = 300.0  # after the last round, within which all rosters must be right
SPARE_RATE = 12.0  # times what a peer receives, since it also sends chunks to several neighbours
PROBE_ERROR = 0.5, 2.0  # factors by which a measured uplink is wrong
MIN_WINDOW = 20.0  # seconds of a deadline, in a scenario that has none of its own
CHECK_INTERVAL = 1.0  # seconds between two checks whether a run is over


@dataclass(frozen=True, slots=True)
class Case:
    """What determines a run. The same case always gives the same run.

    Attributes:
        scenario: a key of ``SCENARIOS``.
        peers: their number at the start.
        faults: what happens; None for the faults that the seed draws.
        mode: as ``federate.mode``. In ``reduce`` without groups, all peers are neighbours.
        secure_sums: as ``federate.secure_sums``; the first peers are the allowlist.
        group_size: as ``topology.group_size`` in the mode ``reduce``; 0 for no groups.
        draws_settings: whether the seed also chooses mode, codec, aggregator and the rest.
        changes: further settings.
        makes_sums: whether the programs call ``sum``. With drawn settings, the seed may choose so.
        compression: as ``chunk.compression``; None for the codec that the mode has by default.
        deadline: whether rounds have one; None for the scenario's own choice.
        absence_timeout: as ``federate.absence_timeout``; None to leave it unset.
        chunks: their number in the model, up to ``CHUNKS``.
        spares_peers: as for ``FaultInjector``.
        go_on_after: as for ``WaitWatch``; None if users never end a wait.
        ends_if_alone: as for ``VirtualPeer``. The first peers are then the allowlist.
    """

    scenario: str
    peers: int
    rounds: int
    seed: int
    faults: tuple[Fault, ...] | None = None
    mode: str = DEFAULT_MODE
    secure_sums: bool = False
    group_size: int = 0
    draws_settings: bool = False
    changes: Settings = field(default_factory=dict, hash=False)
    makes_sums: bool = False
    compression: str | None = None
    deadline: bool | None = None
    absence_timeout: float | None = None
    chunks: int = CHUNKS
    spares_peers: bool = True
    go_on_after: float | None = None
    ends_if_alone: bool = False

    def __post_init__(self) -> None:
        has_options = self.mode != DEFAULT_MODE or self.secure_sums or self.group_size
        if self.draws_settings and has_options:
            raise ConfigError(
                "--draw-settings chooses the mode itself: leave out --mode, --group-size and "
                "--secure-sums."
            )
        if self.draws_settings and self.compression:
            raise ConfigError("--draw-settings chooses the codec itself: leave out --compression.")
        if self.config().federate.secure_sums:
            self._check_secure_sums()

    def conditions(self) -> Scenario:
        """Return the scenario, at the scale that the seed draws if it has no fixed one."""
        scenario = SCENARIOS[self.scenario]
        if scenario.draws_scale:
            scenario = draw_scale(scenario, self.seed)
        if self.deadline is None:
            return scenario
        window = scenario.window or MIN_WINDOW + 2 * scenario.round_seconds
        return replace(scenario, window=window if self.deadline else None)

    def settings(self) -> Settings:
        """Return the settings that the options or the seed have chosen."""
        if self.draws_settings:
            return {**draw_settings(self.seed, self.peers), **self.changes}
        groups = {"topology.type": "groups", "topology.group_size": self.group_size}
        settings = {
            "federate.mode": self.mode,
            "federate.aggregator": SCENARIOS[self.scenario].aggregator,
            "federate.secure_sums": self.secure_sums,
            **(groups if self.group_size else {}),
            **({"chunk.compression": self.compression} if self.compression else {}),
            **self.changes,
        }
        return resolve_auto(settings, self.peers) if self.mode == AUTO else settings

    def config(self) -> PeerConfig:
        """Return the configuration of all peers; ConfigError if its settings conflict."""
        scenario = self.conditions()
        usual = {
            "swarm.name": "simulated",
            "swarm.seed": self.seed,
            "federate.total_round_num": self.rounds,
            "federate.client_num": self.peers,
            "federate.join_timeout": JOIN_TIMEOUT,
            "federate.max_staleness": 1,
            "federate.max_num_samples": 10_000,
            "federate.fragment_share": FRAGMENT_SHARE,
            "bittorrent.fill_max_age": 1,
            "bittorrent.fill_decay": 1.0,
            "topology.type": random.Random(f"topology {self.seed}").choice(scenario.topologies),
        }
        if scenario.window is not None:
            usual["federate.train_timeout"] = 4 * scenario.training[1]
            usual["bittorrent.timeout"] = scenario.window
        if self.absence_timeout is not None:
            usual["federate.absence_timeout"] = self.absence_timeout
        settings = self.settings()
        if settings.get("federate.secure_sums") or self.ends_if_alone:
            usual["security.admission"] = "allowlist"
            usual["security.allow"] = list(map(_peer_name, range(self.peers)))
        return configure({**usual, **settings})

    def _check_secure_sums(self) -> None:
        if not MIN_SUM_MEMBERS <= self.peers <= MAX_SUM_MEMBERS:
            raise ConfigError(
                f"--secure-sums needs {MIN_SUM_MEMBERS} to {MAX_SUM_MEMBERS} peers: change that, "
                "or leave it out."
            )
        for fault in self.faults or ():
            if fault.kind in NOT_WITH_SECURE_SUMS:
                raise ConfigError(
                    f"--secure-sums has no fault {fault.kind}: leave one of them out."
                )

    def all_faults(self) -> tuple[Fault, ...]:
        """Return the faults in order of time."""
        if self.faults is not None:
            return self.faults
        scenario = self.conditions()
        rng = random.Random(f"faults {self.scenario} {self.seed}")
        duration = self.rounds * scenario.round_seconds
        drawn = draw_faults(scenario.faults, self.peers, self.rounds, duration, rng)
        is_closed = self.settings().get("federate.secure_sums") or self.ends_if_alone
        excluded = NOT_WITH_SECURE_SUMS if is_closed else ()
        return tuple(fault for fault in drawn if fault.kind not in excluded)


@dataclass(frozen=True, slots=True)
class Result:
    """How a run ended.

    Attributes:
        violation: which invariant was broken, at which peer and when; empty if none was.
        events: number of events that the peers' machines have handled.
        trace_hash: of all these events and their times.
        skipped: the faults that were not injected, because too few peers would have been left.
        exemptions: as in ``WaitingInvariants``.
    """

    case: Case
    violation: str
    events: int
    trace_hash: str
    skipped: tuple[Fault, ...] = ()
    exemptions: dict[str, str] = field(default_factory=dict, hash=False)


class SimulatedRun:
    """The peers of a case on their network.

    Attributes:
        checker: checks the invariants.
        sums: with secure sums, the part of each peer that masks and opens them.
        study: has the results of the programs' sums of values.
    """

    def __init__(self, case: Case) -> None:
        self.case = case
        self._scenario = case.conditions()
        self._rng = random.Random(f"{case.scenario} {case.seed}")
        self._config = config = case.config()
        model = ModelSpec(MODEL.tensors[: case.chunks])
        spec = update_spec(config, model)
        cut = cut_model(spec, num_chunks=len(spec.tensors), block_size=BLOCK_SIZE)
        is_even = plan_layout(config, model).is_even
        self._layout = layout = with_stages(config, replace(cut, is_even=is_even))
        self._start = _noise(0, model)
        start_hash = model_hash(model, self._start).hex()
        genesis = Genesis(swarm_terms(config, model, layout), "run", "bootstrap", start_hash)
        self.links = SharedLinks({})
        self.sums: dict[PeerId, SimulatedSums] = {}
        draws_sums = case.draws_settings and random.Random(f"sums {case.seed}").random() < 0.5
        self.study = Study(
            makes_sums=(case.makes_sums or draws_sums) and not config.privacy.noise_multiplier,
            allowlist=frozenset(map(PeerId, config.security.allow)),
            is_faultless=not (case.all_faults() or self._has_late_peers()),
        )
        self.network = FaultyNetwork(
            gossip_faults=self._scenario.gossip,
            make_process=self._make_process,
            may_rest=self._scenario.window is None or bool(case.deadline),
            genesis=genesis,
            layout=layout,
            links=self.links,
            seed=case.seed,
        )
        self.bootstrap_node = BootstrapNode(
            PeerId("bootstrap"), MemberTable(genesis.swarm_id, verify)
        )
        self._rpc = MembershipRpc(self.network, self.bootstrap_node)
        for _ in range(case.peers):
            peer = self.add_peer()
            self.network.at(self._rng.random(), lambda peer=peer: self.start(peer))  # type: ignore[misc]
        self.checker = InvariantChecker(
            self.network,
            is_ample=self._is_ample(),
            patience=self._patience(),
            go_on_after=case.go_on_after,
        )
        self.network.checker = self.checker
        self._injector = FaultInjector(self, case.all_faults(), spares_peers=case.spares_peers)

    # --- peers -------------------------------------------------------------------------------

    def add_peer(self) -> PeerId:
        """Create a link for a new peer, and return the peer's name."""
        peer = _peer_name(len(self.links.links))
        up, down = (draw_logarithmically(self._scenario.rate, self._rng) for _ in range(2))
        self.links.links[peer] = Link(up, down, self._rng.uniform(*self._scenario.delay))
        return peer

    def start(self, peer: PeerId, *, has_disk: bool = True) -> None:
        """Start a process of a peer, with the disk of the peer's previous process if it has one."""
        old = self.network.nodes.get(peer)
        process = self.network.process(self.network.add(peer).name)
        if isinstance(old, SimulatedProcess) and has_disk:
            process.has_lied = old.has_lied  # the disk has what it has signed
            for event in process.restore_from(old):
                self.network.feed(peer, event)
        self.checker.started(process, has_disk=has_disk)
        process.start_ticks()
        if self._scenario.window is None and process.machine.mode.has_committees:
            measured = self.links.links[peer].up * draw_logarithmically(PROBE_ERROR, process.rng)
            self.network.feed(peer, UplinkMeasured(round(measured)))
        speed = self._speed(process.number)
        allowlist = tuple(map(PeerId, self._config.security.allow))
        sums = None
        if self._config.federate.secure_sums:
            sums = SimulatedSums(process, self.network, allowlist, self.sums)
        VirtualPeer(
            process,
            self.network,
            self.checker,
            self.bootstrap_node,
            self._start,
            _noise(process.number + 1, self._layout.spec),
            lambda round: process.rng.uniform(*self._scenario.training) / speed,
            leaves=self._scenario.leaves,
            sums=None if sums is None else sums.rounds,
            study=self.study,
            patience=patience_of(self._config),
            ends_if_alone=self.case.ends_if_alone,
        ).run()

    def _speed(self, number: int) -> float:
        """Return how many times faster than the slowest peer another one trains."""
        share = number if number < 2 else random.Random(f"speed {self.case.seed} {number}").random()
        return float(self._scenario.spread**share)

    def _make_process(self, peer: PeerId, machine: ExchangeMachine) -> SimulatedProcess:
        network, number = self.network, int(peer[1:])
        rng = random.Random(self._rng.random())
        return SimulatedProcess(
            name=peer,
            machine=machine,
            network=network,
            rpc=self._rpc,
            rng=rng,
            number=number,
            membership=RestingMembership(
                local=peer,
                addrs=[f"/ip4/198.18.{number // 250}.{number % 250 + 1}/tcp/4001"],
                swarm=network.genesis.swarm_id,
                seed=network.genesis.terms.seed,
                sign=sign_as(peer),
                verify=verify,
                rng=rng,
                now=network.now,
                entry_points=[(self.bootstrap_node.name, ("/ip4/198.18.255.1/tcp/4001",))],
            ),
        )

    def _patience(self) -> tuple[float, float]:
        """Return the least and the most seconds for which rounds must wait for a lost member."""
        scenario, away = self._scenario, patience_of(self._config).away
        most = max(MIN_SILENCE, TRAININGS * scenario.round_seconds)
        if away is not None:
            return away, max(away, most)
        if self.case.peers > MAX_PATIENT_MEMBERS:
            return 0.0, most
        # The slowest peer may be lost before it has shown that rounds are long.
        is_long = scenario.training[0] / scenario.spread > LONG_ROUND + 10
        return MIN_SILENCE if is_long else SHORT_PATIENCE, most

    def _has_late_peers(self) -> bool:
        return self._scenario.window is not None and self._scenario.spread > 1

    def _is_ample(self) -> bool:
        """Whether the slowest link could carry a round's updates several times in its window."""
        if self._scenario.window is None or self._has_late_peers():
            return not self._has_late_peers()
        rate = min(min(link.up, link.down) for link in self.links.links.values())
        return (
            self._layout.spec.nbytes * self.case.peers * SPARE_RATE <= rate * self._scenario.window
        )

    # --- the run -----------------------------------------------------------------------------

    def run(self) -> Result:
        """Run until all have one model and the right roster, or an invariant is broken."""
        violation = ""
        try:
            self._run()
        except InvariantViolation as error:
            violation = str(error)
        except Exception as error:  # noqa: BLE001 - any exception of a machine is a bug to report
            frame = traceback.extract_tb(error.__traceback__)[-1]
            where = f"{Path(frame.filename).name}:{frame.lineno}, {self.network.now:.3f} s"
            violation = f"a machine failed: {type(error).__name__}: {error} ({where})"
        skipped = tuple(self._injector.skipped)
        return Result(
            self.case,
            violation,
            self.network.fed,
            self.network.trace_hash(),
            skipped,
            self.checker.exemptions,
        )

    def _run(self) -> None:
        self._run_rounds()
        self._settle()
        everybody = map(self.network.process, self.network.nodes)
        members = [
            process for process in everybody if process.has_finished or self._is_late(process)
        ]
        if self.checker.differing_models(members) is not None:
            self._restart([process.name for process in members])

    def _is_late(self, process: SimulatedProcess) -> bool:
        """Whether a peer still runs, and could get the final model from one that has finished."""
        everybody = map(self.network.process, self.network.nodes)
        return not (process.killed or process.has_left) and any(p.has_finished for p in everybody)

    def _restart(self, peers: list[PeerId]) -> None:
        """Start peers with different final models again, as the warning about that advises."""
        self.network.wake()
        for peer in peers:
            self.network.kill(peer)
        self.network.run(CHECK_INTERVAL)
        self.checker.open_faults += 1
        for peer in peers:
            self.start(peer)
        self._run_rounds()
        if violation := self.checker.differing_models(list(map(self.network.process, peers))):
            raise violation

    def _run_rounds(self) -> None:
        network, scenario = self.network, self._scenario
        usual = JOIN_TIMEOUT + self.case.rounds * scenario.round_seconds
        faults_end = max((fault.at + fault.seconds for fault in self.case.all_faults()), default=0)
        if scenario.window is None:  # a fault may cost the default time-outs
            timeout = network.genesis.terms.rounds.train_timeout + self._patience()[1]
            faults_end += sum(timeout + fault.seconds for fault in self.case.all_faults())
        if not self.case.spares_peers:  # faults may follow each other, and leave a peer alone
            alone = self._patience()[1]
            faults_end += sum(alone + fault.seconds for fault in self.case.all_faults())
        until = MAX_DURATION * usual + max(faults_end, network.now)
        while not self._is_over():
            if network.now > until:
                slowest = min(network.running(), key=lambda process: process.round)
                raise InvariantViolation(
                    f"the rounds do not end: {slowest.name} is {slowest.life.phase} in round "
                    f"{slowest.round} at {network.now:.0f} s"
                )
            network.run(max(CHECK_INTERVAL, scenario.round_seconds / 1000))
            self.checker.time_passed()

    def _settle(self) -> None:
        network = self.network
        network.wake(SETTLING_SECONDS)
        until = network.now + SETTLING_SECONDS
        while (violation := self.checker.unsettled() or self._differing_records()) is not None:
            if network.now > until:
                raise violation
            network.run(CHECK_INTERVAL)

    def _differing_records(self) -> InvariantViolation | None:
        members = (p.name for p in self.network.running() if p.has_finished and not p.has_left)
        return self.study.differing_records(members)

    def _is_over(self) -> bool:
        if len(self.network.nodes) < self.case.peers or self._injector.num_open:
            return False
        return all(map(self._is_finished, self.network.running()))

    def _is_finished(self, process: SimulatedProcess) -> bool:
        if process.has_left:
            return True
        if process.has_finished:
            return not self._scenario.leaves
        # Too few peers cannot continue after the others have left, but their wait must end.
        remaining = [each for each in self.network.running() if not each.has_left]
        able = sum(bool(each.round or each.disk.finished) for each in remaining)
        return process.has_waited_in_vain and able < self.network.genesis.terms.rounds.min_members


def _peer_name(number: int) -> PeerId:
    return PeerId(f"p{number:03}")


def _noise(seed: int, spec: ModelSpec) -> Arrays:
    """Return a model with random weights."""
    rng = np.random.default_rng(seed)
    return {tensor.name: rng.standard_normal(tensor.shape) for tensor in spec.tensors}
