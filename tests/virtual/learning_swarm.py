"""Runs a case in which real peers learn, and compares what the model knows with two references."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import numpy as np
import trio

from p2pfl_torrent import RoundFinished, RoundReport, WarningIssued
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.round.arithmetic_faults import OTHER_RESULT
from p2pfl_torrent.core.user_events import ChoiceMade, MemberChanged
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import PeerRunner
from tests.virtual.cases import Outcome
from tests.virtual.healthy_swarm import OWN_MODELS
from tests.virtual.learning_cases import FAST, LearningCase
from tests.virtual.learning_task import JUDGED_ROUNDS, STEPS, Scores, Task, mean_scores
from tests.virtual.network import Machine
from tests.virtual.stepwise import take_steps
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

PORT = 4001
LONGEST_RUN = 4000.0  # seconds
LOGGED = (RoundFinished, WarningIssued, ChoiceMade, MemberChanged)


class LearningSite:
    """A site with a peer.

    Attributes:
        history: the peer's ``LOGGED`` events, with their times.
        scores: of its model after each of the judged rounds.
        final_hash: of the model with which it has left.
    """

    def __init__(self, number: int, swarm: LearningSwarm) -> None:
        self.number = number
        self.name = f"s{number}"
        self.id = identity_of(Path(self.name))
        factor = swarm.case.links[number].downlink_factor
        self.machine = network.add(
            Machine(f"198.18.{number}.1", FAST, 0.02, downlink_factor=factor)
        )
        self.history: list[tuple[float, object]] = []
        self.reports: list[RoundReport] = []
        self.scores: list[Scores] = []
        self.final_hash = b""
        self._swarm = swarm

    @property
    def warnings(self) -> list[WarningIssued]:
        return [event for _, event in self.history if isinstance(event, WarningIssued)]

    async def run(self, bootstrap: list[str], task_status: trio.TaskStatus[str]) -> None:
        """Take part in the whole run. The task has started when the site's address is known."""
        case = self._swarm.case
        PROCESS.set(Process(self.machine.ip))
        keys = {
            "federate.mode": "auto",
            "federate.client_num": len(case.links),
            "federate.total_round_num": case.rounds,
            "federate.start_weights": "same",
            "network.listen": f"/ip4/0.0.0.0/tcp/{PORT}",
            "network.bootstrap": bootstrap,
            "storage.state_dir": self.name,
        }
        weights = self._swarm.task.start_weights()
        spec = ModelSpec(tuple(TensorSpec(name, "F32", w.shape) for name, w in weights.items()))
        peer = PeerRunner(combine_sources(keys, case.settings), spec, weights)
        peer.feed.subscribe().put = self._record
        task_status.started(f"/ip4/{self.machine.ip}/tcp/{PORT}/p2p/{self.id}")
        async with peer.run():
            await self._train(peer)
        self.final_hash = model_hash(spec, peer.member.final_weights.weights)

    def _record(self, event: object, t: float) -> None:
        if isinstance(event, LOGGED):
            self.history.append((timeline.now, event))

    async def _train(self, peer: PeerRunner) -> None:
        case = self._swarm.case
        task = self._swarm.task
        training = max(case.training, case.first_training if self.number == 0 else 0)
        training *= case.slowdowns[self.number] if case.slowdowns else 1
        weights = peer.member.start_weights()
        for round in peer.member.rounds():
            self._swarm.begin_round(round)
            steps = await take_steps(peer, training, STEPS)
            weights = task.train(weights, self.number, round, steps)
            if case.false_downlink and self.number == 1:
                _claim_downlink(peer, case.false_downlink)
            result = await peer.member.exchange(weights, len(task.samples[self.number]), {})
            peer.member.reports.finished(result.report)
            self.reports.append(result.report)
            if result.report.solo:  # the others have taken it for dead, and finished the run
                return
            weights = {name: np.array((result.weights or weights)[name]) for name in weights}
            if result.report.next_round > case.rounds - JUDGED_ROUNDS + 1:
                self.scores.append(task.score(weights))


class LearningSwarm:
    """The sites of a case, with their files in the working directory."""

    def __init__(self, case: LearningCase) -> None:
        self.case = case
        self.task = Task(case)
        self._sites = [LearningSite(number, self) for number in range(len(case.links))]
        self._round = 0  # of the first site that has begun it
        self._set_rates()

    def begin_round(self, round: int) -> None:
        """Give all links the rates of a round, if no site has begun it before."""
        self._round = max(self._round, round)
        self._set_rates()

    def _set_rates(self) -> None:
        for site, link in zip(self._sites, self.case.links, strict=True):
            site.machine.rate = link.rate_in(self._round) / link.downlink_factor

    async def run(self) -> Outcome:
        """Run until all sites have left."""
        addresses: list[str] = []
        with trio.move_on_after(LONGEST_RUN * max(self.case.slowdowns, default=1)) as limit:
            async with trio.open_nursery() as nursery:
                for site in self._sites:
                    addresses.append(await nursery.start(site.run, addresses[:1]))
                    await trio.sleep(0.2)
        has_ended = not limit.cancelled_caught
        return Outcome(
            problems=list(self._problems()) if has_ended else ["the run has not ended"],
            missed=[],
            log=self._log(),
            seconds=timeline.now,
            cpu_seconds=time.process_time(),
            trace=network.trace.hexdigest()[:16],
            figures=self._figures() if self._sites[0].scores else {},
        )

    def _problems(self) -> Iterator[str]:
        [(common, _)] = Counter(site.final_hash for site in self._sites).most_common(1)
        has_own_models = self.case.settings.get("federate.mode") in OWN_MODELS
        for site in self._sites:
            if site.final_hash != common and not has_own_models:
                last = [warning.message for warning in site.warnings[-1:]]
                yield f"{site.name} has left with another model; its last warning: {last}"
            for warning in site.warnings:
                if warning.topic == OTHER_RESULT:
                    yield f"{site.name} reports a fault: {warning.message}"

    def _figures(self) -> dict[str, float]:
        """Return the scores of the first site's model and of the references, and some counts."""
        first = self._sites[0]
        runs = {
            "swarm": mean_scores(first.scores),
            "undisturbed": self.task.reference(lambda site, round: True),
            "dropping": self.task.reference(self.case.can_take_part),
        }
        figures = {
            f"{run} {digits}": accuracy
            for run, scores in runs.items()
            for digits, accuracy in scores._asdict().items()
        }
        models = defaultdict(set)  # a site that hands in late has no report of the round before
        for report in (each for site in self._sites for each in site.reports):
            models[report.next_round].add(report.model_hash)
        figures["rounds with one model"] = sum(len(each) == 1 for each in models.values())
        figures["exact rounds"] = sum(bool(each.is_exact) for each in first.reports)
        figures["exchange seconds"] = median(each.seconds for each in first.reports)
        return figures

    def _log(self) -> list[str]:
        text = "\n".join(
            f"{when:8.3f} {site.name} {describe_event(event)}"
            for site in self._sites
            for when, event in site.history
        )
        for site in self._sites:
            text = text.replace(site.id, site.name).replace(site.id[-6:], site.name)
        return sorted(text.splitlines())


def _claim_downlink(peer: PeerRunner, rate: int) -> None:
    """Make a peer report a downlink that it has not measured."""
    machine = peer.member.life.machine
    machine.route.review_downlink = lambda now: rate
    if machine.route.has_committees:
        machine.state.seen.downlink = rate


def describe_event(event: object) -> str:
    if isinstance(event, ChoiceMade):
        return f"chose in round {event.round}: {event.subject}, {event.choice}: {event.reason}"
    if not isinstance(event, RoundFinished):
        return str(event)
    report = event.report
    owners = " ".join(
        f"{each.owner}:{each.status}{'(rebased)' * each.is_rebased}"
        f":{each.chunks}/{each.total}:{each.depth:.0%}"
        for each in report.owners
    )
    return (
        f"ROUND {report.round}: {report.closed_by} after {report.seconds:.1f} s, model "
        f"{report.model_hash[:8]}, download {report.download_seconds:.1f} s, {owners}"
    )
