"""A site whose link is slow in some rounds, and which records each call of ``exchange``."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import trio

from p2pfl_torrent import RoundReport, WarningIssued
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.user_events import ChunkReceived, DeadlineSet, RoundClosed
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import PeerRunner
from testnet.virtual.links import Lane
from tests.virtual.cases import Case
from tests.virtual.ledger import TENSORS, Ledger, Weights, samples_of
from tests.virtual.network import Machine
from tests.virtual.stepwise import take_steps
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

PORT = 4001
COLLECT_SHARE = 0.65  # the default
STEPS = 20  # of a training


@dataclass(frozen=True)
class Exchange:
    """A call of ``exchange``.

    Attributes:
        trained_round: the round whose values the site had changed before it.
        model: the weights that it has returned.
        average: the same without the changes that the site carries over into its next round.
    """

    trained_round: int
    began_at: float
    ended_at: float
    report: RoundReport
    model: Weights
    average: Weights


class DeadlineSite:
    """Trains the ledger's values from zero, so that every codec shows which of them have counted.

    Attributes:
        history: the peer's events, with their times.
        led: in the mode reduce, the chunks that it has led in each round.
        replaced: of those chunks, the ones whose sealed average another member has made.
        decided: the rounds whose seals it has signed and merged.
        slow_since: when its link has become slow; infinite if it has not.
        fast_since: when its link has stopped being slow; infinite while it is.
        rounded: in the mode reduce, the rounds and chunks of which it knew an average of layers.
        is_lost: whether it has ended a round alone, and then left the run.
        final: the model with which it has left.
    """

    peer: PeerRunner
    final: Weights

    def __init__(self, number: int, case: Case, ledger: Ledger) -> None:
        self.number = number
        self.name = f"s{number}"
        self.history: list[tuple[float, object]] = []
        self.exchanges: list[Exchange] = []
        self.decided: set[int] = set()
        self.led: dict[int, set[int]] = {}
        self.replaced: dict[int, set[int]] = {}
        self.slow_since = math.inf
        self.fast_since = 0.0
        self.rounded: set[tuple[int, int]] = set()
        self.is_lost = False
        self.others: list[DeadlineSite] = []
        self._round = 0  # by which its link's rate is set
        self._case = case
        self._ledger = ledger
        self.ip = f"198.18.{number}.1"
        self.id = identity_of(Path(self.name))
        self._machine = network.add(Machine(self.ip, case.rate, 0.02))

    async def run(self, bootstrap: list[str], task_status: trio.TaskStatus[str]) -> None:
        """Take part in the whole run. The task has started when the site's address is known."""
        case = self._case
        PROCESS.set(Process(self._machine.ip))
        keys = {
            "federate.mode": "auto",
            "federate.client_num": len(case.trainings),
            "federate.total_round_num": case.rounds,
            "network.listen": f"/ip4/0.0.0.0/tcp/{PORT}",
            "network.bootstrap": bootstrap,
            "storage.state_dir": self.name,
        }
        spec = ModelSpec(tuple(TensorSpec(name, "F32", (case.values,)) for name in TENSORS))
        zeros = {name: np.zeros(case.values, np.float32) for name in TENSORS}
        self.peer = PeerRunner(combine_sources(keys, case.settings), spec, zeros)
        self.peer.feed.subscribe().put = lambda event, t: self._record(event)
        task_status.started(f"/ip4/{self._machine.ip}/tcp/{PORT}/p2p/{self.id}")
        async with self.peer.run():
            self.layout = self.peer.member.layout
            await self._train()
        self.final = self.peer.member.final_weights.weights

    @property
    def lanes(self) -> tuple[Lane, Lane]:
        """Both directions of its link."""
        return self._machine.host.up, self._machine.host.down

    def warnings(self, topic: str) -> list[str]:
        """Return the messages of the peer's warnings on a topic."""
        issued = (event for _, event in self.history if isinstance(event, WarningIssued))
        return [warning.message for warning in issued if warning.topic == topic]

    def deadline_of(self, round: int) -> float:
        """Return a round's deadline, with its extension; infinite if it had none."""
        events = ((when, each) for when, each in self.history if isinstance(each, DeadlineSet))
        deadlines = (when + each.in_seconds for when, each in events if each.round == round)
        return max(deadlines, default=math.inf)

    def collecting_end(self, round: int) -> float:
        """Return until when this site collects a round's updates as a lead."""
        events = ((when, each) for when, each in self.history if isinstance(each, DeadlineSet))
        opened_at = min((when for when, each in events if each.round == round), default=math.inf)
        return opened_at + COLLECT_SHARE * self._case.settings["bittorrent.timeout"]

    def was_slow_in(self, call: Exchange) -> bool:
        """Return whether this site's link was slow between the round's first chunk and its end."""
        chunks = ((when, each) for when, each in self.history if isinstance(each, ChunkReceived))
        arrivals = [when for when, each in chunks if each.round == call.report.round]
        return self.slow_since < call.ended_at and min([call.began_at, *arrivals]) < self.fast_since

    def _record(self, event: object) -> None:
        self.history.append((timeline.now, event))
        if isinstance(event, RoundClosed):
            route = self.peer.member.life.machine.route
            if (merged := route.sealing.followed) and merged.decider == self.id:
                self.decided.add(event.round)
            if route.has_committees:
                self.led[event.round] = set(route.state.committees.led_by(self.id))
                sealed = route._result._chosen.items()
                self.replaced[event.round] = {k for k, a in sealed if self.id not in a.signatures}
                for chunk in range(len(self.layout.chunks)):
                    if any(each.file_depth != EXACT for each in route.state.tally.averages(chunk)):
                        self.rounded.add((event.round, chunk))

    async def _train(self) -> None:
        weights = self.peer.member.start_weights()
        for round in self.peer.member.rounds():
            self._set_rate(round)
            # A slow site stays in its round. Its link must not stay slow for that.
            for other in self.others:
                other._set_rate(round - 1)
            weights = self._ledger.train(weights, self.number, round)
            await take_steps(self.peer, self._case.trainings[self.number], STEPS)
            began_at = timeline.now
            result = await self.peer.member.exchange(weights, samples_of(self.number), {})
            self.peer.member.reports.finished(result.report)
            if result.report.solo:  # the others have taken it for dead, and finished the run
                self.is_lost = True
                return
            weights = {name: np.array((result.weights or weights)[name]) for name in TENSORS}
            average = {name: np.array((result.aggregate or weights)[name]) for name in TENSORS}
            call = Exchange(round, began_at, timeline.now, result.report, weights, average)
            self.exchanges.append(call)

    def _set_rate(self, round: int) -> None:
        if round <= self._round:
            return
        self._round = round
        machine = self._machine
        for link in self._case.slow_links:
            if link.site == self.number and link.first <= round <= (link.last or round):
                machine.rate = link.rate
                if link.is_uplink_only:
                    machine.host.down.rate = self._case.rate
                self.slow_since = min(self.slow_since, timeline.now)
                self.fast_since = math.inf
                return
        machine.rate = self._case.rate
        # Queued bytes keep the old rate.
        drained_at = max(timeline.now, machine.host.up.free_at, machine.host.down.free_at)
        self.fast_since = min(self.fast_since, drained_at)
