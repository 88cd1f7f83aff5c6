"""Runs a fleet: starts its peers, applies faults, waits for the end, and cleans up."""

import math
import signal
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import msgspec
from rich.console import Console

from p2pfl_torrent.cli import program_copy
from p2pfl_torrent.cli.ended_copies import EndedCopies
from p2pfl_torrent.config import PeerConfig, combine_sources
from p2pfl_torrent.runlog.fleet_files import write_fleet
from p2pfl_torrent.runlog.history.fleet import ENDED_EVENT, FleetFile, FleetPeer
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.run_origin import ORIGIN, RunOrigin
from p2pfl_torrent.runlog.run_reader import RunReader
from p2pfl_torrent.runlog.view.display import Display
from p2pfl_torrent.statistics import RoundStarted
from p2pfl_torrent.wording import counted, duration, named, printable
from testnet import node_commands, ray_cluster, units
from testnet.backends import BOOTSTRAP, Backend, ProcessStatus, Simulation, docker_labels
from testnet.backends.container_links import ingress_devices
from testnet.backends.factory import open_backend
from testnet.faults import clocks, fault_checks, limited_disks
from testnet.faults.fleet_faults import ALIVE, FaultApplier, read_records
from testnet.faults.timeline import HAND_RESTART, ActionScheduler, TimedAction
from testnet.network.measure import (
    TOLERANCE,
    LinkMeasurement,
    measure,
    of_all,
    peers_to_measure,
    require,
    table,
)
from testnet.plans import fleet_keys
from testnet.plans.description import START_TIMEOUT
from testnet.plans.plan import Plan
from testnet.processes import forkserver, process_tags
from testnet.processes.daemonize import STARTED
from testnet.processes.resource_limits import LimitCheck, LimitEnforcer
from testnet.processes.signal_mask import ignore_interrupts
from testnet.programs import inputs, layout, overlays, peer_files, protection
from testnet.programs.supervision import Supervisor
from testnet.programs.workload import Workload
from testnet.runs import run_directory
from testnet.runs.origin import find_origin, with_changes
from testnet.runs.run_directory import RunDir
from testnet.runs.summary import (
    RunOutcome,
    describe_missing_gpus,
    failure_reason,
    print_results,
    run_summary,
)
from testnet.testnet_errors import TestnetError

AT_ONCE = 4  # nodes started in parallel; more would only overload the machine
BOOTSTRAP_TIMEOUT = (
    120.0  # seconds for the bootstrap node's address: libp2p loads slowly on a busy machine
)
START_SECONDS_PER_PEER = (
    3.0  # seconds that each further peer adds, since all import and start at once
)
FAULT_HORIZON = 86400.0  # most seconds for which a fault without an end is planned
GRACE = 10.0  # seconds for peers to leave the swarm before they are killed
POLL = 0.25  # seconds between two checks of the peers' files
STATUS_EVERY = 1.0  # seconds between two checks of their processes


class LauncherError(TestnetError):
    """A fleet did not finish."""


@dataclass(frozen=True, slots=True)
class FleetJob:
    """A fleet to run.

    Attributes:
        description: contents of the fleet's file.
        config: the peers' configuration, without the address of the bootstrap node.
        topology: the overlay in words, for people.
        faults: tables of the fleet's file.
        tolerance: share by which a link's measured rates and round trip may differ from the plan.
        workload: what the peers run.
        start_timeout: seconds within which a user's program must join.
        checks_links: whether links are measured before the peers start.
        settings, training: as in ``FleetFile``.
        command: the command line that has asked for it.
    """

    plan: Plan
    description: bytes
    config: PeerConfig
    topology: str
    faults: Sequence[Mapping[str, Any]] = ()
    tolerance: float = TOLERANCE
    workload: Workload = field(default_factory=Workload)
    start_timeout: float = START_TIMEOUT
    checks_links: bool = True
    settings: Mapping[str, str] = field(default_factory=dict)
    training: str = ""
    command: str = ""

    @property
    def max_seconds(self) -> float:
        """Return the longest time that the run may take, from the start of its peers."""
        if not self.workload.is_built_in:
            return math.inf
        federate, torrent = self.config.federate, self.config.bittorrent
        per_round = federate.train_timeout + 2 * torrent.timeout  # a deadline may be extended once
        waits = federate.join_timeout + torrent.linger
        return (
            BOOTSTRAP_TIMEOUT
            + START_SECONDS_PER_PEER * len(self.plan.peers)
            + waits
            + federate.total_round_num * per_round
        )

    def timeline(self) -> tuple[TimedAction, ...]:
        """Return the faults as actions in the order of time.

        Raises:
            DescriptionError: a table is wrong, or names a round that the fleet does not have.
        """
        rounds = None if self.workload.program else self.config.federate.total_round_num
        horizon = self.max_seconds if self.workload.is_built_in else FAULT_HORIZON
        return fault_checks.read_faults(self.faults, self.plan, horizon, rounds)


def run_fleet(
    job: FleetJob, console: Callable[[RunDir], Console], *, keep: bool = False
) -> dict[str, Any]:
    """Run a fleet to its end. Whatever happens, everything but the run directory is removed.

    Args:
        console: returns where to show the run, given its directory.
        keep: leave namespaces, containers and processes for ``down`` to remove.

    Returns:
        The run's summary. Its ``problem`` is empty if every peer finished that no fault had killed.

    Raises:
        TestnetError: the fleet could not be started, or did not finish.
    """
    actions = job.timeline()
    with run_directory.created(job.plan.run, describe_remains) as run:
        launch = FleetLauncher(job, run, actions, console(run))
        launch.write_files()
        try:
            launch.execute()
        except KeyboardInterrupt:
            launch.outcome.problem = "It was interrupted."
            raise
        except TestnetError as error:
            launch.outcome.problem = str(error)
            launch.print_output()
            raise
        finally:
            with ignore_interrupts():
                launch.end(keep=keep)
        return launch.finish()


def describe_remains(run: RunDir) -> str | None:
    """Describe what is left of a run besides its directory; None if there is nothing.

    Raises:
        Unavailable: the machine or the engine cannot be asked.
    """
    processes = [
        process
        for process in process_tags.find_processes(run.key)
        if process.node != forkserver.SERVER_NODE  # which the next run of this name replaces
    ]
    found = [f"{len(processes)} processes"] if processes else []
    if not found and run.plan.exists() and run.read_plan().backend == "docker":
        # Not through the back end, which needs all nodes to be in order.
        found += ["containers"] if run.key in docker_labels.runs() else []
    if devices := ingress_devices(run.key):
        found.append(counted(len(devices), "network device"))
    if (ray := ray_cluster.read(run.path)) is not None and not ray.ours:
        found += [f"actors of Ray at {ray.address}"]
    mounts = limited_disks.mounted(run)
    found += [f"{len(mounts)} mounted disks"] if mounts else []
    return ", ".join(found) or None


@dataclass(slots=True)
class FleetLauncher:
    """One run, for as long as its launcher lives."""

    job: FleetJob
    run: RunDir
    actions: Sequence[TimedAction]
    console: Console
    outcome: RunOutcome = field(default_factory=RunOutcome)
    links: tuple[LinkMeasurement, ...] = ()
    state: LiveRun = field(init=False)
    backend: Backend = field(init=False)
    _display: Display = field(init=False)
    _fleet: FleetFile = field(init=False)
    _origin: RunOrigin = field(init=False)
    _supervisor: Supervisor = field(init=False)
    _ended_once: set[str] = field(default_factory=set)
    _checked_at: float = 0.0
    _began: float = field(init=False)

    def __post_init__(self) -> None:
        plan = self.job.plan
        shaped = plan.shaping != "none"
        seats = tuple(
            FleetPeer(
                peer.name,
                peer.device,
                run_dir=str(self.run.peer_run_dir(peer.name).relative_to(self.run.path)),
                gpu=peer.gpu.thousandths if peer.gpu is not None else None,
                up=peer.link.up if shaped else None,
                down=peer.link.down if shaped else None,
            )
            for peer in plan.peers
        )
        job, federate = self.job, self.job.config.federate
        about = ("", 0) if job.workload.program else (job.topology, federate.total_round_num)
        self._fleet = FleetFile(
            plan.run, *about, seats, plan.seed, job.settings, job.training, plan.congestion
        )
        self._origin = find_origin(job.command, plan, job.workload)
        self.state = LiveRun(plan.run, *about, seats, is_fleet=True)
        self._supervisor = Supervisor(job.start_timeout)
        self.outcome.may_end_early = bool(
            job.workload.program or federate.patience or job.config.privacy.max_epsilon
        )
        self.backend = open_backend(plan, self.run.path)
        if isinstance(self.backend, Simulation):
            self.run = replace(self.run, clock=self.backend.clock)
            self.backend.patience = job.start_timeout
            kills = (timed.action for timed in self.actions if timed.action.what == "kill")
            self.backend.planned_kills = {name for kill in kills for name in kill.peers}
        self._began = self.run.clock.monotonic()

    def write_files(self) -> None:
        """Write the description and the plan, before anything is created."""
        self.run.fleet.write_bytes(self.job.description)
        write_fleet(self.run.path, self._fleet)
        self._write_origin(self._origin)
        self.run.write(self.run.plan, msgspec.json.format(msgspec.json.encode(self.job.plan)))

    def _write_origin(self, origin: RunOrigin) -> None:
        self.run.write(self.run.path / ORIGIN, msgspec.json.format(msgspec.json.encode(origin)))

    def execute(self) -> None:
        """Build the fleet, measure its links, start the peers and wait for their end."""
        plan = self.job.plan
        for sentence in plan.not_enforced:
            self._log_and_print("limits", sentence)
        self._prepare()
        if plan.backend != "ray":
            self._protect_files()
        self._log_and_print(
            "build", f"building {counted(len(plan.peers), 'node')} on {plan.backend}"
        )
        self.backend.build()
        if plan.backend == "ray":
            self._log_and_print("ray", ray_cluster.describe_cluster(self.run.path))
            self._protect_files()  # only now are the peers' machines known
        self._measure()
        self._configure_peers(self._start_bootstrap())
        faults = FaultApplier(self.run, self.backend)
        limiter = LimitEnforcer(self.run, self.backend, faults)
        with Display(self.state, self.console) as display:
            reader = RunReader(self.run.path, self.state)
            self._display = display
            for event in reader.new_fleet_events():  # these are printed already
                self.state.handle_fleet_event(event)
            deadline = self.run.clock.monotonic() + self.job.max_seconds
            self._start_peers(limiter)
            self._follow(reader, faults, limiter, deadline)

    def end(self, *, keep: bool) -> None:
        """Remove everything but the run directory, and write the summary.

        Raises:
            OSError: the summary cannot be written; everything else was done.
        """
        try:
            left = []
            steps = self._stop, self.backend.remove, self._unmount, self._tidy_work_directories
            for step in () if keep else steps:
                try:
                    step()
                except Exception as error:  # noqa: BLE001 - the next step may still remove something
                    left.append(_error_text(error))
            self._write_end(left, removed=not keep and not left)
        finally:
            self.run.log_event(
                ENDED_EVENT, failure_reason(self.state, self.outcome) or "all peers have finished"
            )
            if not keep:
                run_directory.give_to_caller(self.run)

    def _write_end(self, left: Sequence[str], *, removed: bool) -> None:
        self._note_missing_gpus()
        self.outcome.seconds = self.run.clock.monotonic() - self._began
        if isinstance(self.backend, Simulation):
            self.outcome.simulation = self.backend.summary()
        needed = [f"`python -m testnet down {self.run.name}` is needed: {why}" for why in left]
        self.outcome.problem = self.outcome.problem or "".join(needed[:1])
        for sentence in needed:
            self._log_and_print("left", sentence)
        if removed:
            self.run.log_event(run_directory.REMOVED, "")
        now = find_origin(self.job.command, self.job.plan, self.job.workload)
        trace = self.outcome.simulation.trace if self.outcome.simulation else ""
        self._write_origin(replace(with_changes(self._origin, now), trace=trace))
        self.run.write(self.run.summary, msgspec.json.format(msgspec.json.encode(self._result())))

    def _stop(self) -> None:
        self.backend.stop([peer.name for peer in self.job.plan.peers], GRACE)

    def _unmount(self) -> None:
        limited_disks.unmount(self.run)

    def _tidy_work_directories(self) -> None:
        protection.keep_only_results(self.run, self.job.plan)

    def print_output(self) -> None:
        """Print the last lines of a user's program: of the first copy that failed, or of peer-1."""
        failed = [name for name, peer in self.state.peers.items() if peer.problem]
        name = [*failed, *self.state.peers][0]
        if self.job.workload.program and node_commands.size(self.run.log(name)):
            self.console.print(f"Last lines of {name}:")
            for line in program_copy.last_lines(self.run.log(name)):
                self.console.print(f"  {printable(line)}", markup=False, soft_wrap=True)
            self.console.print()

    def finish(self) -> dict[str, Any]:
        """Print the results and return the summary."""
        self.print_output()
        if 0 < len(self.links) < len(self.state.peers):
            self.console.print(f"{of_all(len(self.links), len(self.state.peers))} were measured")
        print_results(self.console, self.state, self.outcome, read_records(self.run))
        if (simulation := self.outcome.simulation) is not None:
            for sentence in simulation.sentences(has_secrets=self._has_secrets()):
                self.console.print(sentence, markup=False, soft_wrap=True)
        hints = [f"`p2pfl-torrent report {self.run.name}` writes a page about it"]
        if self.job.workload.program:
            hints.append(f"The program's files are in {self.run.node_folder('*') / layout.WORK}")
        if any(overlays.has_changes(self.run.node_folder(name)) for name in self.state.peers):
            hints[-1] += f" and {self.run.node_folder('*') / layout.CHANGED}"
        self.console.print("\n".join(hints), markup=False, soft_wrap=True)
        return self._result()

    def _has_secrets(self) -> bool:
        """Return whether the peers have masked their updates, or added noise to them."""
        reports = (peer.last_report for peer in self.state.peers.values())
        has_noise = any(report and report.privacy for report in reports)
        return has_noise or bool(self.job.config.federate.secure_sums)

    def _result(self) -> dict[str, Any]:
        records = read_records(self.run)
        return run_summary(self.state, self.job.plan, self.outcome, records, self.links)

    def _prepare(self) -> None:
        """Prepare what faults need from the start: disks of limited size, and clocks to change."""
        if self.job.plan.is_virtual:
            return
        affected = {what: set[str]() for what in ("disk_full", "clock_skew")}
        for timed in self.actions:
            affected.get(timed.action.what, set()).update(timed.action.peers)
        for peer in sorted(affected["clock_skew"]):
            clocks.prepare(self.run, peer, self.job.plan.backend)
        limited_disks.mount(
            self.run,
            [
                peer
                for peer in self.job.plan.peers
                if peer.limits.disk is not None or peer.name in affected["disk_full"]
            ],
        )

    def _protect_files(self) -> None:
        for warning in protection.protect_files(self.run, self.backend, self.job.workload):
            self._log_and_print("files", warning)

    def _measure(self) -> None:
        """Compare the links with the plan before anything uses them.

        Raises:
            TestnetError: a link differs from the plan.
        """
        if self.job.plan.is_virtual:
            return
        if self.job.plan.shaping == "none":
            self._log_and_print("links", "links are not shaped, so none is measured")
            return
        if not self.job.checks_links:
            self._log_and_print("links", "links are shaped, but not measured")
            return
        self._log_and_print(
            "links",
            f"measuring {of_all(len(peers_to_measure(self.job.plan)), len(self.state.peers))}"
            " (--skip-link-check leaves this out)",
        )
        self.links = measure(
            self.backend, self.job.tolerance, lambda step: self.console.print(f"  {step}")
        )
        self.run.write(self.run.links, msgspec.json.format(msgspec.json.encode(self.links)))
        self.console.print(table(self.links, len(self.state.peers)))
        require(self.links)

    def _start_bootstrap(self) -> str:
        fleet_keys.store_bootstrap_key(self.job.plan, self.run.state)
        fleet_keys.store_secret(self.job.plan, self.run.state)
        self.backend.start(BOOTSTRAP, node_commands.bootstrap_process(self.run, self.backend))
        deadline = self.run.clock.monotonic() + BOOTSTRAP_TIMEOUT
        while (address := node_commands.address(self.run.log(BOOTSTRAP))) is None:
            if (status := self.backend.status()[BOOTSTRAP]).state == "exited":
                words = status.problem or node_commands.last_line(self.run.log(BOOTSTRAP))
                raise LauncherError(f"The bootstrap node failed: {words}")
            if self.run.clock.monotonic() > deadline:
                raise LauncherError(
                    f"The bootstrap node printed nothing for {BOOTSTRAP_TIMEOUT:.0f} s."
                )
            self.run.clock.sleep(POLL)
        return address

    def _configure_peers(self, bootstrap: str) -> None:
        """Store each peer's key, and write the files from which it starts."""
        from p2pfl_torrent.overlay.identity import Identity  # libp2p takes a second to load

        plan = self.job.plan
        workload = self.job.workload
        warn = partial(self._log_and_print, "keys")
        sites = fleet_keys.store_peer_keys(plan, self.run.state, warn)
        # Pooled training may start a single peer, whose settings are valid only for the full swarm.
        for number in range(len(sites), self.job.config.federate.client_num):
            sites[f"peer-{number + 1}"] = Identity.ephemeral().peer_id
        if not workload.program:
            keys = {**peer_files.member_keys(workload, sites), "network.bootstrap": [bootstrap]}
            self.run.write(
                self.run.swarm, combine_sources(self.job.config, keys).to_yaml().encode()
            )
        for peer in plan.peers:
            folder = self.run.node_folder(peer.name)
            inside = self.backend.path_in_node(folder)
            if file := peer_files.peer_file(workload, plan, peer, sites, inside):
                self.run.write(folder / file[0], file[1].encode())

    def _start_peers(self, limiter: LimitEnforcer) -> None:
        def start(name: str) -> None:
            self.backend.start(name, node_commands.peer_process(self.run, self.backend, name))
            limiter.started(name)
            self._supervisor.started(name, self.run.clock.monotonic())

        names = [peer.name for peer in self.job.plan.peers]
        self.run.log_event(STARTED, f"starting {counted(len(names), 'peer')}")
        if self.job.plan.is_virtual:  # in order, so that the run repeats
            for name in names:
                start(name)
            return
        with ThreadPoolExecutor(AT_ONCE) as pool:
            try:
                for _ in pool.map(start, names):
                    pass
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise

    def _follow(
        self, reader: RunReader, faults: FaultApplier, limiter: LimitEnforcer, deadline: float
    ) -> None:
        """Apply the faults and show the peers until all have ended.

        Raises:
            LauncherError: they did not end in time.
        """
        player = ActionScheduler(self.actions)
        ended = EndedCopies({name: self.run.state(name) for name in self.state.peers})
        has_begun = False
        while True:
            now = self.run.clock.monotonic()
            status = self._status(now)  # before reading the logs, so that they are complete below
            known_faults = len(self.state.faults)
            events = list(self._display.follow(reader))
            for fault in self.state.faults[known_faults:]:
                if fault.what == "start":
                    for name in fault.peers:
                        self._supervisor.started(name, now)
            for name, event in events:
                self._supervisor.handle_event(name, event)
                ended.handle_event(name, event)
                if isinstance(event, RoundStarted):
                    player.round_started(event.round, now)
                    if not has_begun:  # so that nobody waits for hours to learn of it
                        self._note_missing_gpus()
                    has_begun = True
            for figures in limiter.limit_started():
                self._note_limits(figures)
            for action in player.pop_due(now):
                limiter.apply(action, "timeline")
                self._checked_at = 0.0  # the action may have started or ended processes
            if status is not None and self._all_ended(status, player):
                faults.log_missed(player.missed())
                self._display.catch_up(reader)
                return
            if status is not None and not self.job.workload.is_built_in:
                self._supervise(status, player, now)
            if status is not None:
                self._end_waits(ended, player)
            if now > deadline:
                raise LauncherError(
                    f"The fleet did not finish within {self.job.max_seconds:.0f} s, the sum of its "
                    f"own deadlines: see `python -m testnet logs {self.run.name}`."
                )
            self.run.clock.sleep(POLL)

    def _end_waits(self, ended: EndedCopies, player: ActionScheduler) -> None:
        """End the waits for peers that nobody will start again."""
        kills = {name: f.name for f in self.state.faults if f.what == "kill" for name in f.peers}
        gone = {
            self.state.peers[name].peer: name
            for name in self.outcome.exit_codes
            if not (player.will_start(name) or kills.get(name, "").endswith(HAND_RESTART))
        }
        if notice := ended.go_on_without(gone):
            self._log("waiting", notice)
        for name, reason in ended.take_stranded(gone).items():
            self._display.show_failure(name, reason)
            self.backend.stop([name], GRACE)

    def _supervise(
        self, status: Mapping[str, ProcessStatus], player: ActionScheduler, now: float
    ) -> None:
        """End peers that would wait for ever.

        Raises:
            LauncherError: a peer has not joined in time after its first start.
        """
        alive = [name for name in self.state.peers if status[name].state in ALIVE]
        new = [name for name in alive if name not in self.state.killed]
        if late := self._supervisor.overdue(new, now):
            self._display.show_failure(late[0], "it did not join in time.")
            raise LauncherError(
                f"{named(late)} did not join the swarm within {duration(self.job.start_timeout)}. "
                "If the program needs longer to start, raise --start-timeout."
            )
        if slow := self._supervisor.pop_reminders(alive, now):
            line = node_commands.last_line(self.run.log(slow[0]))
            printed = f"; {slow[0]} last printed: {line}" if line else ""
            self._log("waiting", f"still waiting for {named(slow)} to join{printed}")
        will_return = any(map(player.will_start, self.state.peers))
        if not will_return and self._supervisor.are_stranded(alive, now):
            for name in alive:
                self._display.show_failure(name, "too few members were left.")
            self.backend.stop(alive, GRACE)

    def _status(self, now: float) -> Mapping[str, ProcessStatus] | None:
        """Return the state of the processes; None if they were checked a moment ago."""
        if now - self._checked_at < STATUS_EVERY:
            return None
        self._checked_at = now
        return self.backend.status()

    def _note_limits(self, figures: LimitCheck) -> None:
        self.outcome.limits.append(figures)
        for sentence in figures.wrong:
            self._log("limits", sentence)

    def _note_missing_gpus(self) -> None:
        known = self.outcome.without_gpu
        new = [
            peer.name
            for peer in self.job.plan.peers
            if peer.gpu
            and peer.name not in known
            and node_commands.has_found_no_gpu(self.run.log(peer.name))
        ]
        if new:
            known.extend(new)
            self._log("limits", describe_missing_gpus(new))

    def _all_ended(self, status: Mapping[str, ProcessStatus], player: ActionScheduler) -> bool:
        self.outcome.killed = frozenset(self.state.killed)
        for name in self.state.peers:
            if status[name].state in ALIVE:
                self.outcome.exit_codes.pop(name, None)
                self._ended_once.discard(name)
            elif name not in self.outcome.exit_codes:
                self._note_end(name, status[name])
        return not any(
            status[name].state in ALIVE
            or name not in self.outcome.exit_codes
            or player.will_start(name)
            for name in self.state.peers
        )

    def _note_end(self, name: str, status: ProcessStatus) -> None:
        code = status.exit_code
        if code != 0 and name not in self.state.down and name not in self._ended_once:
            self._ended_once.add(name)  # maybe killed by `fault`, which logs it right afterwards
            return
        self.outcome.exit_codes[name] = code
        peer = self.state.peers[name]
        workload = self.job.workload
        if name in self.state.down or peer.problem:
            return
        if code != 0:
            why = status.problem or self._why_failed(name, code)
            self._display.show_failure(name, why)
            if not workload.is_built_in and not self.state.faults:  # else it may be their effect
                raise LauncherError(f"{name} failed: {printable(why)}")
        elif workload.program and not peer.peer:
            self._display.show_failure(name, "it ended without joining.")
            raise LauncherError(program_copy.NOT_JOINED.format(name))

    def _why_failed(self, name: str, code: int | None) -> str:
        plan = self.job.plan
        if code == -signal.SIGKILL and plan.limited and (memory := plan.peer(name).limits.memory):
            return f"signal 9, probably for using more than its device's {units.size(memory)}"
        if code is not None and code < 0:
            return f"signal {-code}"
        line = node_commands.last_line(self.run.log(name))
        advice = inputs.advice(line, plan.backend)
        if not advice and not self.state.peers[name].peer:
            advice = inputs.advice_at_start(self.job.workload, plan.peer(name).number)
        if not line:
            line = f"exit code {code}"
        elif code not in (None, 1):  # Python's code for any exception
            line = f"exit code {code}: {line}"
        return line + advice

    def _log_and_print(self, what: str, text: str) -> None:
        """Log and print a message while there is no live view yet."""
        self.run.log_event(what, text)
        self.console.print(text, markup=False, soft_wrap=True)

    def _log(self, what: str, text: str) -> None:
        """Log a message; the live view reads the log."""
        self.run.log_event(what, text)


def _error_text(error: Exception) -> str:
    """Return an error's message, with the type of an unexpected one."""
    return str(error) if isinstance(error, TestnetError) else f"{type(error).__name__}: {error}"
