"""One site: its machine, what its program prints, and what faults do to them."""

from __future__ import annotations

import json
import re
import shutil
import traceback
from collections.abc import Callable, Collection, Set
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import trio

from p2pfl_torrent import PeerConfig, PeerStoppedError
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.runlog.history.own_site import OwnSite
from simulation.wait_watch import Terminal, WaitEvent, WaitWatch
from tests.virtual import threads
from tests.virtual.cases import FOR_GOOD, PAUSES, Case, Fault
from tests.virtual.disks import State, write_state
from tests.virtual.ledger import TENSORS, Ledger, Weights
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

STEPS = 4  # of a training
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
        phase: of the program: joining, summing, training, waiting, leaving or ended.
        changed_at: when the phase last changed, or a fault ended.
        history: the peer's events and the program's notes, with their times.
        printed: the waits and warnings that the current process has printed.
        checkpoint: the program's own, with its step.
        final: the model with which the program has first ended in order.
        sums: the round and the result of each call of ``sum``.
        suffered: the faults so far, each with the round in which it began.
        lost_secrets: the rounds in which it was started again after it had begun masking.
        is_gone: whether a fault has ended the site for good, or is about to.
        has_gone_on: whether its user has ever created ``go-on``.
        errors: what the library has raised.
    """

    config: PeerConfig
    next_config: PeerConfig  # for its restarts
    peer: PeerRunner

    def __init__(
        self,
        number: int,
        case: Case,
        ledger: Ledger,
        waits: WaitWatch,
        make_program: Callable[[Site], Program],
        on_phase: Callable[[], None],
    ) -> None:
        self.number = number
        self.name = f"s{number}"
        self.case = case
        self.ledger = ledger
        self.step_seconds = case.trainings[number] / STEPS
        self.state_dir = Path(f"state-{self.name}")
        self.id = identity_of(self.state_dir)
        link = (case.rate * timeline.rng.uniform(1, 4), timeline.rng.uniform(0.001, 0.03))
        self.machine = network.add(Machine(f"198.18.{number}.1", *link, number in case.hidden))
        self.phase = "ended"
        self.changed_at = 0.0
        self.round = 0
        self.away = trio.Lock()
        self.history: list[tuple[float, object]] = []
        self.printed: list[str] = []
        self.checkpoint: tuple[int, Weights] | None = None
        self.final: Weights | None = None
        self.sums: list[tuple[int, int]] = []
        self.suffered: list[tuple[Fault, int]] = []
        self.is_gone = False
        self.has_gone_on = False
        self.lost_secrets: set[int] = set()
        self.errors: list[str] = []
        self._state_after_cut: State | None = None
        self._waits = waits
        self._make_program = make_program
        self._on_phase = on_phase

    # --- called by the program ---------------------------------------------------------------

    def start_weights(self) -> Weights:
        return self.ledger.start_weights(0 if self.case.uses_init else self.number)

    def observe(self, peer: PeerRunner) -> PeerRunner:
        """Follow the events of the program's peer, and return it."""
        self.peer = peer
        peer.feed.subscribe().put = lambda event, t: self.note(event)
        join = peer._join

        async def join_and_follow(*arguments: Any) -> Any:
            other_swarm = await join(*arguments)
            self._follow_short_rounds(peer.member)
            return other_swarm

        peer._join = join_and_follow
        return peer

    def _follow_short_rounds(self, member: SwarmMember) -> None:
        check_due = member.check_due

        def note_if_due() -> bool:
            if is_due := check_due():
                self.ledger.note_short_round(
                    self.number, self.round, member.work.steps.done / STEPS
                )
                if self.case.program != "rounds":  # which enters that phase itself
                    threads.call(self.enter, "waiting")
            return is_due

        member.check_due = note_if_due

    def enter(self, phase: str) -> None:
        self.phase = phase
        self.changed_at = timeline.now
        self.note(f"PROGRAM: {phase}, round {self.round}")
        self._waits.record_call(self.id, "" if phase == "training" else phase)
        self._on_phase()

    def note(self, what: object) -> None:
        self.history.append((timeline.now, what))
        if isinstance(what, events.RoundFinished):
            self.ledger.has_layers |= what.report.is_exact is False and not self.case.is_secure
            self._waits.record_change()  # a schedule may begin the next exchange in the same call
        elif isinstance(what, events.Joined) and what.peer != self.id:
            self._waits.terminals[what.peer] = replace(self._waits.terminals[self.id])
            self.id = what.peer
        elif isinstance(what, events.WarningIssued):
            self.printed.append(what.message)
        elif isinstance(what, WaitEvent) and (lines := _lines_of(what)):
            self.printed += lines
            self._waits.record_event(self.id, what)

    # --- its user and its faults -------------------------------------------------------------

    @property
    def is_running(self) -> bool:
        return self.phase != "ended" and not self._process.is_frozen

    def has_printed(self, *phrases: str) -> bool:
        return any(phrase in line.lower() for line in self.printed for phrase in phrases)

    def start(self, nursery: trio.Nursery) -> None:
        """Start the program in a new process."""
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
            self.machine.is_online = fault.kind not in ("outage", "power cut")
            await self._disturb_process(fault)
            if self.is_gone:
                return
            await trio.sleep(fault.seconds)
            self.note(f"FAULT is over: {fault.kind}")
            self._waits.record_change()
            self.changed_at = timeline.now
            self.machine.is_online = True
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
        if fault.kind == "freeze":
            self._process.is_frozen = True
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
        if lost:
            self.checkpoint = None
        self.enter("ended")

    async def _run(self, program: Program, process: Process) -> None:
        PROCESS.set(process)
        try:
            weights = await program.run()
            if weights is not None and not (self.is_gone or self.has_printed(START_ALL)):
                self.final = self.final or {name: weights[name].copy() for name in TENSORS}
        except Exception as error:  # noqa: BLE001 - reported as a problem of the run
            # Without a state directory, a site knows only the first site, which may be away.
            if not self.config.storage.state_dir and CHECK_BOOTSTRAP in str(error):
                self.printed.append(str(error))
            else:
                self.errors.append(repr(error))
            self.note(traceback.format_exc())
        self.enter("ended")
        self._ended.set()


def _lines_of(event: WaitEvent) -> list[str]:
    """Return what a peer with ``show_progress`` writes to a log file."""
    return OwnSite().handle_event(event)
