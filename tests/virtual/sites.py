"""One site: its machine, what its program does and prints, and what faults do to them."""

import json
import math
import re
import shutil
import traceback
from collections.abc import Callable, Collection, Set
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import trio

from p2pfl_torrent import PeerConfig, PeerStoppedError
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.node.experiments import idle_sites
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.runlog.history.own_site import OwnSite
from simulation.wait_watch import Terminal, WaitEvent, WaitWatch
from tests.virtual import threads
from tests.virtual.cases import FOR_GOOD, PAUSES, Case, Fault, Link
from tests.virtual.disks import State, write_state
from tests.virtual.exchanges import Exchange, Model, RouteFacts, Training, has_reported_model
from tests.virtual.ledger import Ledger, Weights
from tests.virtual.network import Machine
from tests.virtual.python_calls import calls_by_ip
from tests.virtual.tasks import Task
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

JAMMED_RATE = 300  # bytes per second; enough for signs of life
CHECK_BOOTSTRAP = "that the peer there is running"
START_ALL = "start all sites again"  # what a site prints that ends for lack of members


class ProgramError(Exception):
    """The fault "error"."""


class Program(Protocol):
    """One start of a site's training program."""

    async def run(self) -> Weights | None:
        """Return the model with which the program ends; None if it was stopped."""

    def stop(self, error: BaseException) -> None:
        """Make the program end as it does after a signal or an error."""


class Site:
    """A site through all its restarts.

    Args:
        on_phase: called when ``phase`` has changed.

    Attributes:
        keys: all PeerIds that it has had; ``id`` is the latest.
        phase: of the program: joining, summing, training, waiting, leaving or ended.
        changed_at: when the phase last changed, or a fault ended.
        history: the peer's events and the program's notes, with their times.
        printed: the waits and warnings that the current process has printed.
        checkpoint: the program's own, with its step.
        final: the model with which the program has first ended in order.
        sums: the round and the result of each call of ``sum``.
        suffered: the faults so far, each with the round in which it began.
        lost_secrets: the rounds in which it was started again after it had begun masking.
        is_gone: whether a fault has ended the site for good, or is about to; after a split, also
            whether the library has stopped it with an error.
        has_gone_on: whether its user has ever created ``go-on``.
        errors: what the library has raised.
        exchanges: the calls of ``exchange`` that have returned.
        trainings: those that it has ended.
        route: what it has decided and led.
        is_lost: whether it has ended a round alone, and then left the run.
        slow_since: when its link has become slow; infinite if it has not.
        fast_since: when its link has stopped being slow; infinite while it is.
        costs: by phase, its sockets' bytes and writes, its calls, and the seconds without training.
        figures: what its program has measured.
    """

    config: PeerConfig
    next_config: PeerConfig  # for its restarts
    peer: PeerRunner

    def __init__(
        self,
        number: int,
        case: Case,
        task: Task,
        waits: WaitWatch,
        make_program: Callable[[Site], Program],
        on_phase: Callable[[], None],
    ) -> None:
        self.number = number
        self.name = f"s{number}"
        self.case = case
        self.task = task
        self.step_seconds = case.trainings[number] / case.steps
        self.state_dir = Path(f"state-{self.name}")
        self.id = identity_of(self.state_dir)
        self.keys = {self.id}
        self.link = link = case.links[number] if case.links else _draw_link(case.rate)
        ip = f"198.18.{number}.1"
        self.machine = Machine(
            ip, link.rate, link.delay, number in case.hidden, link.downlink_factor
        )
        network.add(self.machine)
        self.slow_since = math.inf
        self.fast_since = 0.0
        self._link_round = -1
        self._is_jammed = False
        self.set_link_round(0)
        self.phase = "ended"
        self.changed_at = 0.0
        self.round = 0
        self.away = trio.Lock()
        self.history: list[tuple[float, object]] = []
        self.printed: list[str] = []
        self.checkpoint: tuple[int, Weights] | None = None
        self.final: Model | None = None
        self.sums: list[tuple[int, int]] = []
        self.suffered: list[tuple[Fault, int]] = []
        self.is_gone = False
        self.has_gone_on = False
        self.lost_secrets: set[int] = set()
        self.errors: list[str] = []
        self.exchanges: list[Exchange] = []
        self.trainings: list[Training] = []
        self.route = RouteFacts()
        self.is_lost = False
        self.costs: dict[str, np.ndarray] = {}
        self.figures: dict[str, float] = {}
        self._training_seconds = 0.0
        self._state_after_cut: State | None = None
        self._waits = waits
        self._make_program = make_program
        self._on_phase = on_phase

    # --- called by the program ---------------------------------------------------------------

    def observe(self, peer: PeerRunner) -> PeerRunner:
        """Follow the events of the program's peer, and return it."""
        self.peer = peer
        peer.feed.subscribe().put = lambda event, t: self.note(event)
        join = peer._join

        async def join_and_follow(*arguments: Any) -> Any:
            other_swarm = await join(*arguments)
            self._follow_short_rounds(peer.member)
            self._follow_exchanges(peer.member)
            return other_swarm

        peer._join = join_and_follow
        return peer

    def _follow_short_rounds(self, member: SwarmMember) -> None:
        check_due = member.check_due

        def note_if_due() -> bool:
            if is_due := check_due():
                if isinstance(self.task, Ledger):
                    share = member.work.steps.done / self.case.steps
                    self.task.note_short_round(self.number, self.round, share)
                if self.case.program != "rounds":  # which enters that phase itself
                    threads.call(self.enter, "waiting")
            return is_due

        member.check_due = note_if_due

    def _follow_exchanges(self, member: SwarmMember) -> None:
        exchange = member.exchange

        async def exchange_and_note(arrays: Weights, *arguments: Any) -> Any:
            training = Training(self.round, self.id, timeline.now)
            self.trainings.append(training)
            neighbours = set(member.connection.exchange.neighbours)
            result = await exchange(arrays, *arguments)
            model = Model.of(result.weights or arrays)
            average = Model.of(result.aggregate) if result.aggregate else model
            call = Exchange(
                training,
                timeline.now,
                result.report,
                model,
                average,
                has_reported_model(result, member),
                neighbours,
            )
            self.exchanges.append(call)
            self._note_costs(f"round {training.round}")
            return result

        member.exchange = exchange_and_note

    def _note_costs(self, phase: str) -> None:
        """Charge a phase with all costs since the previous one."""
        seconds = timeline.now - self._training_seconds
        calls = calls_by_ip[self.machine.ip]
        totals = np.array([self.machine.bytes_written, self.machine.writes, calls, seconds])
        self.costs[phase] = self.costs.get(phase, 0) + totals - sum(self.costs.values())

    def enter(self, phase: str) -> None:
        if self.phase == "training":
            self._training_seconds += timeline.now - self.changed_at
        elif self.phase in ("joining", "leaving"):
            self._note_costs(self.phase)
        self.phase = phase
        self.changed_at = timeline.now
        self.note(f"PROGRAM: {phase}, round {self.round}")
        self._waits.record_call(self.id, "" if phase == "training" else phase)
        self._on_phase()

    def note(self, what: object) -> None:
        self.history.append((timeline.now, what))
        if isinstance(what, events.RoundFinished):
            self._waits.record_change()  # a schedule may begin the next exchange in the same call
        elif isinstance(what, events.MemberChanged) and what.change == "returned":
            self._waits.record_change()  # a member that answers again is awaited anew
        elif isinstance(what, events.RoundClosed) and self.case.task == "ledger from zero":
            self.route.note_closed(what.round, self.peer.member, self.id)
        elif isinstance(what, events.Joined) and what.peer != self.id:
            self._waits.terminals[what.peer] = replace(self._waits.terminals[self.id])
            self.id = what.peer
            self.keys.add(self.id)
        elif isinstance(what, events.WarningIssued):
            self.printed.append(what.message)
        elif isinstance(what, WaitEvent) and (lines := _lines_of(what)):
            self.printed += lines
            self._waits.record_event(self.id, what)

    # --- what has happened -------------------------------------------------------------------

    @property
    def trained(self) -> set[int]:
        """The rounds of its trainings."""
        return {training.round for training in self.trainings}

    @property
    def shared_exchanges(self) -> list[Exchange]:
        """The calls of ``exchange`` except those that it has ended alone."""
        return [call for call in self.exchanges if not call.report.solo]

    def events[Event](self, *kinds: type[Event]) -> list[tuple[float, Event]]:
        """Return its events of some kinds, with their times."""
        return [(when, event) for when, event in self.history if isinstance(event, kinds)]

    def warnings(self, topic: str) -> list[str]:
        """Return the messages of the peer's warnings on a topic."""
        issued = self.events(events.WarningIssued)
        return [warning.message for _, warning in issued if warning.topic == topic]

    # --- its link ----------------------------------------------------------------------------

    def set_link_round(self, round: int) -> None:
        """Give its link the rate of a round, unless it has had that of a later one."""
        if round <= self._link_round:
            return
        self._link_round = round
        self._set_rates()
        host = self.machine.host
        if self.link.is_slow or self.link.is_cut_in(round):
            self.slow_since = min(self.slow_since, timeline.now)
            self.fast_since = math.inf
        else:  # queued bytes keep the old rate
            drained_at = max(timeline.now, host.up.free_at, host.down.free_at)
            self.fast_since = min(self.fast_since, drained_at)

    def _set_rates(self) -> None:
        link = self.link
        self.machine.rate = link.rate_in(self._link_round) / link.downlink_factor
        if self._is_jammed:
            self.machine.host.down.rate = JAMMED_RATE
        elif link.is_cut_upwards:
            self.machine.host.down.rate = link.rate

    def _jam_downlink(self, is_jammed: bool) -> None:
        self._is_jammed = is_jammed
        self._set_rates()

    # --- its user and its faults -------------------------------------------------------------

    @property
    def is_running(self) -> bool:
        return self.phase != "ended" and not self._process.is_frozen

    def has_printed(self, *phrases: str) -> bool:
        return any(phrase in line.lower() for line in self.printed for phrase in phrases)

    def start(self, nursery: trio.Nursery) -> None:
        """Start the program in a new process."""
        idle_sites.reset()  # a new process knows no earlier experiment
        self.is_gone = False
        if self.has_printed("start it without a checkpoint"):
            self.checkpoint = None
        self.printed = []
        dealt = self.state_dir / "secure-sums.json"
        if dealt.exists() and json.loads(dealt.read_text())["round"] == self.round:
            self.lost_secrets.add(self.round)
        self._waits.terminals[self.id] = Terminal(self._live, self._go_on)
        self._program = self._make_program(self)
        self.config = self.next_config
        self._process = Process(self.machine.ip, self.case.longest_job)
        self._ended = trio.Event()
        self.enter("joining")
        nursery.start_soon(self._run, self._program, self._process)

    def _live(self) -> Collection[str]:
        with suppress(PeerStoppedError):
            return self.peer.member.life.machine.live
        return ()

    def _go_on(self, members: Set[str] | None) -> None:
        self.note("USER: creates go-on")
        self.has_gone_on = True
        paths = re.findall(r"the file (\S+go-on)", "\n".join(self.printed))
        file = Path(paths[-1]) if paths else self.state_dir / "go-on"
        file.write_text("\n".join(sorted(members or ())))

    def lose_power(self, state: State) -> None:
        """Stop the site at once. The fault "power cut" must follow, and leaves these files."""
        self._process.is_frozen = True
        self.machine.is_online = False
        self._state_after_cut = state

    async def suffer(self, fault: Fault, nursery: trio.Nursery) -> None:
        """Inject a fault when earlier ones are over, unless the program has ended by then."""
        async with self.away:
            if self.phase == "ended":
                return
            self.suffered.append((fault, self.round))
            self.note(f"FAULT: {fault.kind} for {fault.seconds} s")
            self._waits.record_change()
            self.is_gone = fault.kind in FOR_GOOD
            self.machine.is_online = fault.kind not in ("outage", "power cut", "sleep")
            await self._disturb_process(fault)
            if self.is_gone:
                return
            await trio.sleep(fault.seconds)
            self.note(f"FAULT is over: {fault.kind}")
            self._waits.record_change()
            self.changed_at = timeline.now
            self.machine.is_online = True
            self._jam_downlink(False)
            if fault.kind in PAUSES:
                timeline.thaw(self._process)
            else:
                if fault.has_new_key:
                    self._lose_state()
                self.start(nursery)
                await trio.lowlevel.checkpoint()

    def _lose_state(self) -> None:
        self.config = self.next_config = combine_sources(self.config, {"storage.state_dir": ""})
        self.checkpoint = None

    async def _disturb_process(self, fault: Fault) -> None:
        if fault.kind in ("freeze", "sleep"):
            self._process.is_frozen = True
        elif fault.kind == "jammed downlink":
            self._jam_downlink(True)
        elif fault.kind in ("interrupt", "error"):
            self._program.stop(KeyboardInterrupt() if fault.kind == "interrupt" else ProgramError())
            await self._ended.wait()
        elif fault.kind == "early end":
            await self._ended.wait()
        elif fault.kind != "outage":
            await self._kill(fault)

    async def _kill(self, fault: Fault) -> None:
        self._process.is_frozen = True
        await trio.lowlevel.checkpoint()  # trio may have chosen some of its tasks already
        network.kill(self._process, is_silent=fault.kind == "power cut")
        # The dead process keeps its files open and locked, so the next one gets copies.
        dead = self.state_dir.rename(f"dead-{self.name}-{len(self.suffered)}")
        lost = ["round-*.safetensors"] if fault.kind == "lost weights" else []
        shutil.copytree(dead, self.state_dir, ignore=shutil.ignore_patterns(*lost))
        if self._state_after_cut is not None:
            write_state(self._state_after_cut, self.state_dir)
            self._state_after_cut = None
        if lost:
            self.checkpoint = None
        self.enter("ended")

    async def _run(self, program: Program, process: Process) -> None:
        PROCESS.set(process)
        try:
            weights = await program.run()
            if weights is not None and not (self.is_gone or self.has_printed(START_ALL)):
                self.final = self.final or Model.of(weights)
        except Exception as error:  # noqa: BLE001 - reported as a problem of the run
            # Without a state directory, a site knows only the first site, which may be away.
            if not self.config.storage.state_dir and CHECK_BOOTSTRAP in str(error):
                self.printed.append(str(error))
            elif isinstance(error, PeerStoppedError) and self.case.split:
                self.is_gone = True  # its user knows that it has no final model
            else:
                self.errors.append(repr(error))
            self.note(traceback.format_exc())
        self.enter("ended")
        self._ended.set()


def _draw_link(least_rate: float) -> Link:
    rate = least_rate * timeline.rng.uniform(1, 4)
    return Link(rate, delay=timeline.rng.uniform(0.001, 0.03))


def _lines_of(event: WaitEvent) -> list[str]:
    """Return what a peer with ``show_progress`` writes to a log file."""
    return OwnSite().handle_event(event)
