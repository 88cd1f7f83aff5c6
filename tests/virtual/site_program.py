"""One site: its machine, its training program with a real peer, and what faults do to them."""

from __future__ import annotations

import shutil
import traceback
from collections.abc import Callable
from pathlib import Path

import trio

from p2pfl_torrent import PeerConfig, RoundFinished
from p2pfl_torrent.core.model.drift_correction import next_controls
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.peer.array_peer import ArrayPeer
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import run_peer
from p2pfl_torrent.peer.sum_result import SumArguments
from tests.virtual.cases import PAUSES, Case, Fault
from tests.virtual.ledger import TENSORS, Ledger, Weights, samples_of
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

STEPS = 4  # of a training


class Site:
    """A site through all its restarts.

    Args:
        on_phase: called when ``phase`` has changed.

    Attributes:
        phase: of the program: joining, summing, training, waiting, leaving or ended.
        history: the peer's events and the program's notes, with their times.
        final: the model with which the program has first ended in order.
        sums: the round and the result of each call of ``sum``.
        suffered: the faults so far, each with the round in which it began.
        errors: what the library has raised.
    """

    config: PeerConfig

    def __init__(
        self, number: int, case: Case, ledger: Ledger, on_phase: Callable[[], None]
    ) -> None:
        self.number, self.name = number, f"s{number}"
        self.state_dir = Path(f"state-{self.name}")
        self.id = identity_of(self.state_dir)
        link = (case.rate * timeline.rng.uniform(1, 4), timeline.rng.uniform(0.001, 0.03))
        self.machine = network.add(Machine(f"198.18.{number}.1", *link, number in case.hidden))
        self.phase, self.round = "joining", 0
        self.away = trio.Lock()
        self.history: list[tuple[float, object]] = []
        self.final: Weights | None = None
        self.sums: list[tuple[int, int]] = []
        self.suffered: list[tuple[Fault, int]] = []
        self.errors: list[str] = []
        self._case, self._ledger, self._on_phase = case, ledger, on_phase

    def note(self, what: object) -> None:
        self.history.append((timeline.now, what))
        if isinstance(what, RoundFinished) and not self._case.is_secure:
            self._ledger.has_layers |= what.report.is_exact is False

    def start(self, nursery: trio.Nursery) -> None:
        """Start the program in a new process."""
        case = self._case
        spec = ModelSpec(tuple(TensorSpec(name, "F32", (case.values,)) for name in TENSORS))
        weights = self._ledger.start_weights(0 if case.uses_init else self.number)
        self._peer = ArrayPeer(self.config, spec, weights)
        self._peer.feed.subscribe().put = lambda event, t: self.note(event)
        self._process = Process(self.machine.ip, case.longest_job)
        self._scope, self._ended = trio.CancelScope(), trio.Event()
        self._enter("joining")
        nursery.start_soon(self._run, self._peer, self._process)

    async def suffer(self, fault: Fault, nursery: trio.Nursery) -> None:
        """Inject a fault when earlier ones are over, unless the program has ended by then."""
        async with self.away:
            if self.phase == "ended":
                return
            self.suffered.append((fault, self.round))
            self.note(f"FAULT: {fault.kind} for {fault.seconds} s")
            self.machine.is_online = fault.kind not in ("outage", "power cut")
            if fault.kind == "freeze":
                self._process.is_frozen = True
            elif fault.kind in ("interrupt", "error"):
                await self._stop(KeyboardInterrupt() if fault.kind == "interrupt" else ValueError())
            elif fault.kind != "outage":
                await self._kill(fault)
            await trio.sleep(fault.seconds)
            self.note(f"FAULT is over: {fault.kind}")
            self.machine.is_online = True
            if fault.kind in PAUSES:
                timeline.thaw(self._process)
            else:
                self.start(nursery)
                await trio.lowlevel.checkpoint()

    async def _stop(self, error: BaseException) -> None:
        """End the program as `Peer` does when its block raises."""
        self._peer.failure = error
        self._scope.cancel()
        await self._ended.wait()

    async def _kill(self, fault: Fault) -> None:
        self._process.is_frozen = True
        await trio.lowlevel.checkpoint()  # trio may have chosen some of its tasks already
        network.kill(self._process, is_silent=fault.kind == "power cut")
        # The dead process keeps its files open and locked, so the next one gets copies.
        dead = self.state_dir.rename(f"dead-{self.name}-{len(self.suffered)}")
        lost = ["round-*.safetensors"] if fault.kind == "lost weights" else []
        shutil.copytree(dead, self.state_dir, ignore=shutil.ignore_patterns(*lost))
        self._enter("ended")

    def _enter(self, phase: str) -> None:
        self.phase = phase
        self.note(f"PROGRAM: {phase}, round {self.round}")
        self._on_phase()

    async def _run(self, peer: ArrayPeer, process: Process) -> None:
        PROCESS.set(process)
        try:
            with self._scope:
                async with run_peer(peer):
                    await self._loop(peer)
                    self._enter("leaving")
                weights = peer.final_weights.weights
                self.final = self.final or {name: weights[name].copy() for name in TENSORS}
        except Exception as error:  # noqa: BLE001 - reported as a problem of the run
            self.errors.append(repr(error))
            self.note(traceback.format_exc())
        self._enter("ended")
        self._ended.set()

    async def _loop(self, peer: ArrayPeer) -> None:
        weights = start = peer.start_weights()
        origins = CallOrigins()
        for round in peer.rounds():
            self.round = round
            samples = samples_of(self.number) if peer.is_drawn else 0
            if self._case.calls_sum:
                self._enter("summing")
                self.sums.append((round, await _sum(peer, origins, round << self.number)))
            self._enter("training")
            if peer.is_drawn:
                weights = self._ledger.train(weights, self.number, round)
                for step in range(STEPS):
                    await trio.sleep(self._case.trainings[self.number] / STEPS)
                    peer.progress(step + 1, STEPS, None)
            self._enter("waiting")
            result = await peer.exchange(self._update(start, weights), samples, {})
            peer.finished(result.report)
            weights = result.weights or weights
            start = result.weights or start

    def _update(self, start: Weights, trained: Weights) -> Weights:
        """Return the weights and, as the files of ``init`` need them, mean gradients."""
        update = {name: trained[name].copy() for name in TENSORS}
        plan = self._peer.member.plan
        if plan.terms.drift_correction:
            sums = {name: (start[name] - trained[name], STEPS) for name in TENSORS}
            update |= next_controls(plan.model, start, sums.get, is_resumed=False)
        return update


async def _sum(peer: ArrayPeer, origins: CallOrigins, value: int) -> int:
    call = SumArguments({"value": value}, None, origins.current("value"))
    result = await peer.sum(call.arrays, call.shown, call.origin, call.labels)
    return call.convert(result, peer.config)["value"]
