"""Runs a case in which nothing fails, and judges it by the clock, the network and the output."""

from __future__ import annotations

import hashlib
import math
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import trio

from p2pfl_torrent import RoundReport
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.overlay.reach.relay_server import RelayServer
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import PeerRunner
from tests.virtual.cases import Outcome
from tests.virtual.checks import ACCUSATIONS
from tests.virtual.healthy_cases import LONGEST_RUN, HealthyCase
from tests.virtual.network import Machine
from tests.virtual.swarm import PORT, describe_event, serve_node
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.transfers import Transfers, plant_idle_wait
from tests.virtual.world import network, timeline

LONGEST_PAUSE = 10.0  # seconds
EXTENDED = 1.5  # times the deadline
ROUNDING = 1.0  # seconds, of a printed limit
TIMELY_SHARE = 0.25  # of the deadline; an update that is published later may not arrive in time
FRAGMENT_SHARE = 0.25  # the default
OWN_MODELS = ("neighbour", "fragment")
# The topics of the warnings that are true if a site trains too long for the deadline.
OF_STRAGGLERS = {"slow members", "late update", "last round", "rebased updates"}
OF_OTHER_MODELS = {"other model", "other final model"}


@dataclass(frozen=True)
class Call:
    """A call of ``exchange``, with its model's checksum, and the site's neighbours before it."""

    report: RoundReport
    model: int
    neighbours: set[str]
    began_at: float
    ended_at: float

    @property
    def round(self) -> int:
        return self.report.round


class Program:
    """The training program of one site.

    Attributes:
        history: the peer's events, with their times.
        final: the weights with which it has left.
        costs: the bytes and writes of its sockets, and the seconds without training, by phase.
    """

    def __init__(self, number: int, case: HealthyCase) -> None:
        self.name = f"s{number}"
        self.id = identity_of(Path(self.name))
        self.history: list[tuple[float, object]] = []
        self.calls: list[Call] = []
        self.final = b""
        self.costs: dict[str, np.ndarray] = {}
        self._trained = 0.0
        self._case = case
        self._site = site = case.sites[number]
        self._rng = np.random.default_rng([case.seed, number])
        self.machine = network.add(Machine(f"198.18.{number}.1", site.rates[0], site.delay))

    def events(self, *kinds: type) -> list[tuple[float, Any]]:
        return [(when, event) for when, event in self.history if isinstance(event, kinds)]

    async def run(self, node: str) -> None:
        case = self._case
        PROCESS.set(Process(self.machine.ip))
        keys = {
            "federate.mode": "auto",
            "federate.client_num": len(case.sites),
            "federate.total_round_num": case.rounds,
            "federate.start_weights": "same",
            "network.listen": f"/ip4/0.0.0.0/tcp/{PORT}",
            "network.bootstrap": [node],
            "storage.state_dir": self.name,
        }
        values = np.random.default_rng(0).standard_normal(case.model_bytes // 4, np.float32)
        spec = ModelSpec((TensorSpec("w", "F32", values.shape),))
        peer = PeerRunner(combine_sources(keys, case.settings), spec, {"w": values})
        peer.feed.subscribe().put = lambda event, t: self.history.append((timeline.now, event))
        async with peer.run():
            self._end_phase("joining")
            await self._train(peer)
        self._end_phase("leaving")
        self.final = peer.member.final_weights.weights["w"].tobytes()

    def _end_phase(self, name: str) -> None:
        seconds = timeline.now - self._trained
        totals = np.array([self.machine.bytes_written, self.machine.writes, seconds])
        self.costs[name] = totals - sum(self.costs.values())

    async def _train(self, peer: PeerRunner) -> None:
        weights = peer.member.start_weights()
        for round in peer.member.rounds():
            self.machine.rate = self._site.rates[round - 1]
            change = 0.01 * self._rng.standard_normal(weights["w"].size, np.float32)
            weights = {"w": weights["w"] + change}
            await trio.sleep(self._site.training)
            self._trained += self._site.training
            began_at = timeline.now
            neighbours = {each.peer for each in peer.member.statistics().neighbours}
            result = await peer.member.exchange(weights, 100, {})
            peer.member.reports.finished(result.report)
            weights = result.weights or weights
            model = zlib.crc32(weights["w"].tobytes())
            self.calls.append(Call(result.report, model, neighbours, began_at, timeline.now))
            self._end_phase(f"round {round}")


class HealthySwarm:
    """The sites of a case, with their files in the working directory."""

    def __init__(self, case: HealthyCase, nursery: trio.Nursery) -> None:
        self._case = case
        self._nursery = nursery
        self._programs = [Program(number, case) for number in range(len(case.sites))]
        self._transfers = Transfers({each.machine.ip: each.id for each in self._programs})
        self._circuits = _tap_relay()
        if case.planted_wait:
            plant_idle_wait(case.planted_wait)

    async def run(self) -> Outcome:
        """Run until all sites have left."""
        node = await self._nursery.start(serve_node)
        with trio.move_on_after(LONGEST_RUN) as limit:
            async with trio.open_nursery() as nursery:
                for program in self._programs:
                    nursery.start_soon(program.run, node)
                    await trio.sleep(timeline.rng.uniform(0, 0.2))
        problems = ["the run has not ended"] if limit.cancelled_caught else self._problems()
        log = (
            f"{when:8.3f} {program.name} {describe_event(event)}"
            for program in self._programs
            for when, event in program.history
        )
        return Outcome(
            problems=list(map(self._with_names, problems)),
            missed=[],
            log=sorted(map(self._with_names, log)),
            seconds=timeline.now,
            cpu_seconds=time.process_time(),
            trace=network.trace.hexdigest()[:16],
            figures=self._figures(),
        )

    def _figures(self) -> dict[str, float]:
        """Return the costs of the whole "run", and of each phase at the sites that have had it."""
        by_phase = {
            "run": [sum(each.costs.values(), np.zeros(3)).tolist() for each in self._programs]
        }
        for program in self._programs:
            for phase, cost in program.costs.items():
                by_phase.setdefault(phase, []).append(cost.tolist())
        figures = {}
        for phase, costs in by_phase.items():
            sizes, writes, seconds = zip(*costs, strict=True)
            figures[f"{phase} mean_bytes"] = fmean(sizes)
            figures[f"{phase} mean_writes"] = fmean(writes)
            figures[f"{phase} most_bytes"] = max(sizes)
            figures[f"{phase} seconds"] = max(seconds)
        return figures

    def _with_names(self, text: str) -> str:
        for program in self._programs:
            text = text.replace(program.id, program.name)
        return text

    def _problems(self) -> Iterator[str]:
        if self._circuits:
            yield f"sites have requested {len(self._circuits)} circuits from the relay"
        has_one_model = len({program.final for program in self._programs}) == 1
        if not has_one_model and self._case.settings.get("federate.mode") not in OWN_MODELS:
            yield "the final models differ"
        for program in self._programs:
            for problem in self._check_output(program):
                yield f"{program.name} {problem}"
            for call in program.calls:
                problems = [*self._check_idling(call), *self._check_limits(program, call)]
                if (self._case.deadline or math.inf) >= LONGEST_RUN:
                    problems += self._check_counted(program, call)
                for problem in problems:
                    yield f"{program.name} in round {call.round}: {problem}"

    def _publications(self, round: int) -> list[float]:
        """Return when the sites have ended a round's training, in order; infinite for never."""
        return sorted(
            next((call.began_at for call in program.calls if call.round == round), math.inf)
            for program in self._programs
        )

    def _quorum_at(self, round: int) -> float:
        """Return when half of the sites have published, without counting handed-in weights."""
        times = self._publications(round)
        calls = (call for program in self._programs for call in program.calls)
        began_at = min((call.ended_at for call in calls if call.round == round - 1), default=0)
        quorum = max(2, math.ceil(len(times) / 2))
        handed_in = sum(self._hands_in(program, round) for program in self._programs)
        return max(began_at, times[min(len(times), quorum + handed_in) - 1])

    @staticmethod
    def _hands_in(program: Program, round: int) -> bool:
        rounds = {0, *(call.round for call in program.calls)}
        return round in rounds and round - 1 not in rounds

    def _check_idling(self, call: Call) -> Iterator[str]:
        """Once all have published or the deadline is over, a site waits only for weights."""
        deadline = self._quorum_at(call.round) + EXTENDED * (self._case.deadline or math.inf)
        last = max(filter(math.isfinite, self._publications(call.round)))
        has_all = math.inf not in self._publications(call.round)
        due_at = min(deadline, last if has_all else last + EXTENDED * (self._case.deadline or 0))
        pause = max(self._transfers.pauses(max(due_at, call.began_at), call.ended_at), default=0)
        if pause >= LONGEST_PAUSE:
            yield f"exchange has idled for {pause:.0f} s"

    def _check_limits(self, program: Program, call: Call) -> Iterator[str]:
        """After a printed limit, a site stays in ``exchange`` only while weights move."""
        for when, wait in program.events(events.WaitingForWork, events.WaitingForData):
            if call.began_at <= when < call.ended_at and wait.round == call.round:
                overrun = sum(self._transfers.pauses(when + wait.in_seconds, call.ended_at))
                if overrun > ROUNDING:
                    yield f"exchange has waited {overrun:.0f} s beyond its printed limit"

    def _check_counted(self, program: Program, call: Call) -> Iterator[str]:
        """If no deadline passes, nobody is late, and a site merges all that its mode promises."""
        report = call.report
        if report.late:
            yield "the site is late"
        mode = self._case.settings.get("federate.mode")
        expected = call.neighbours if mode in OWN_MODELS else {each.id for each in self._programs}
        if mode == "fragment" and report.owners:
            expected = {each for each in expected if _has_fragment(each, program.id, report)}
        if lacking := {*expected, program.id} - set(report.counted):
            yield f"the updates of {', '.join(sorted(lacking))} have not counted"

    def _has_straggler(self) -> bool:
        if self._case.deadline is None:
            return False
        trainings = sorted(site.training for site in self._case.sites)
        of_quorum = trainings[max(2, math.ceil(len(trainings) / 2)) - 1]
        return trainings[-1] - of_quorum > TIMELY_SHARE * self._case.deadline

    def _true_topics(self) -> set[str]:
        """Return the topics on which a warning is true in this run."""
        if not self._has_straggler():
            return set()
        models = {(call.round, call.model) for each in self._programs for call in each.calls}
        has_split = len(models) > len({round for round, _ in models})
        return OF_STRAGGLERS | OF_OTHER_MODELS if has_split else OF_STRAGGLERS

    def _check_output(self, program: Program) -> Iterator[str]:
        true_topics = self._true_topics()
        for _, event in program.events(*ACCUSATIONS, events.WaitingForAbsent):
            yield f"blames a healthy site: {event}"
        for _, event in program.events(events.MemberChanged):
            if event.change == "dead":
                yield f"declares {event.member} dead"
        for _, warning in program.events(events.WarningIssued):
            if warning.topic not in true_topics:
                yield f"gives a false warning ({warning.topic}): {warning.message}"
        for _, last_line in program.events(events.Participation):
            is_split = last_line.from_other_model and not OF_OTHER_MODELS <= true_topics
            if last_line.cut_off or last_line.silent or is_split:
                yield f"blames a link in its last line: {last_line}"


def _has_fragment(owner: str, receiver: str, report: RoundReport) -> bool:
    """Whether the draw in docs/specs/membership.md gives a receiver any chunk of an update."""
    start = f"fragment 0 {report.round} {owner} {receiver} ".encode()
    chunks = range(report.owners[0].total)
    draws = (hashlib.sha256(start + chunk.to_bytes(4, "big")).digest()[:8] for chunk in chunks)
    return any(int.from_bytes(draw, "big") < FRAGMENT_SHARE * 2**64 for draw in draws)


def _tap_relay() -> list[float]:
    """Return a list that gets the time of each request for a circuit."""
    times = []
    connect = RelayServer._connect

    async def tapped_connect(*arguments):
        times.append(timeline.now)
        return await connect(*arguments)

    RelayServer._connect = tapped_connect
    return times
