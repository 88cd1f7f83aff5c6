"""Runs a scene, and measures what the sites' users get."""

from __future__ import annotations

import shutil
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

import numpy as np
import trio

from p2pfl_torrent import RoundReport
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.seals import seal_machine
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.peer_runner import PeerRunner
from tests.virtual.cases import Outcome
from tests.virtual.deadline_swarm import Decisions
from tests.virtual.learning_swarm import LOGGED, PORT, describe_event
from tests.virtual.learning_task import Weights
from tests.virtual.network import Machine
from tests.virtual.scene_cases import RING, Mishap, Scene
from tests.virtual.scene_task import MarkedTask
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

LONGEST_RUN = 1500.0  # seconds
JAMMED_RATE = 300  # bytes per second; enough for signs of life
MOST_REPEATED = 0.1  # of a training; layers are rounded, and a model has at least four chunks
SLOW_METHODS = {"slow averages": "average", "slow merges": "merge"}  # of RoundMerger, by mishap


class SceneSite:
    """A site through its restarts.

    Attributes:
        history: the peer's ``LOGGED`` events, with their times.
        trained: the rounds that it has trained.
        reports: of its calls of ``exchange``.
        averages: the model after each of these calls, without the changes that the site carries.
        final: the model with which it has left.
        ended_at: when its last round has ended.
        has_trained: is set when it has trained the round in which the scene's mishap begins.
    """

    def __init__(self, number: int, scene: Scene, task: MarkedTask) -> None:
        self.number = number
        self.name = f"s{number}"
        self.id = identity_of(Path(self.name))
        link = scene.links[number]
        self.machine = network.add(
            Machine(f"198.18.{number}.1", link.rate, 0.015, downlink_factor=link.downlink_factor)
        )
        self.address = f"/ip4/{self.machine.ip}/tcp/{PORT}/p2p/{self.id}"
        self.process = Process(self.machine.ip)
        self.history: list[tuple[float, object]] = []
        self.trained: set[int] = set()
        self.reports: list[RoundReport] = []
        self.averages: list[Weights] = []
        self.final: Weights | None = None
        self.ended_at = 0.0
        self.has_trained = trio.Event()
        self._scene = scene
        self._task = task

    async def run(self, swarm: SceneSwarm) -> None:
        """Take part in the run, from the round that the state directory has reached."""
        scene = self._scene
        PROCESS.set(self.process)
        keys = {
            "federate.client_num": len(scene.links),
            "federate.total_round_num": scene.rounds,
            "federate.start_weights": "same",
            "network.listen": f"/ip4/0.0.0.0/tcp/{PORT}",
            "network.bootstrap": [swarm.sites[0].address] if self.number else [],
            "storage.state_dir": self.name,
        }
        weights = self._task.start_weights()
        spec = ModelSpec(tuple(TensorSpec(name, "F32", w.shape) for name, w in weights.items()))
        peer = PeerRunner(combine_sources(keys, scene.settings), spec, weights)
        peer.feed.subscribe().put = self._record
        async with peer.run():
            await self._train(peer, swarm)
        self.final = _copy(peer.member.final_weights.weights)

    async def sleep(self, seconds: float) -> None:
        """Stop the machine for a time."""
        self.process.is_frozen = True
        self.machine.is_online = False
        await trio.sleep(seconds)
        self.machine.is_online = True
        timeline.thaw(self.process)

    async def kill(self) -> None:
        """End the process at once, and prepare the next one."""
        self.process.is_frozen = True
        await trio.lowlevel.checkpoint()  # trio may have chosen some of its tasks already
        network.kill(self.process)
        # The dead process keeps its files locked.
        shutil.copytree(shutil.move(self.name, f"dead-{self.name}"), self.name)
        self.process = Process(self.machine.ip)

    def _record(self, event: object, t: float) -> None:
        if isinstance(event, LOGGED):
            self.history.append((timeline.now, event))

    async def _train(self, peer: PeerRunner, swarm: SceneSwarm) -> None:
        scene = self._scene
        seconds = scene.training * (1 + 0.02 * self.number)
        seconds *= scene.slowdowns[self.number] if scene.slowdowns else 1
        weights = peer.member.start_weights()
        for round in peer.member.rounds():
            swarm.begin_round(round)
            weights = self._task.train(weights, self.number, round)
            await trio.sleep(seconds)
            self.trained.add(round)
            if scene.mishap is not None and round >= scene.mishap.first:
                self.has_trained.set()
            result = await peer.member.exchange(weights, len(self._task.samples[self.number]), {})
            peer.member.reports.finished(result.report)
            self.reports.append(result.report)
            self.ended_at = timeline.now
            weights = _copy(result.weights or weights)
            if not result.report.solo:
                self.averages.append(_copy(result.aggregate or weights))


class SceneSwarm:
    """The sites of a scene, with their files in the working directory.

    The figures of its outcome are:

    - ``kept``: the share of a healthy site's training in the final model, for the site with the
      least. A round counts as at most 1, so that it cannot make up for a lost one.
    - ``kept of others``: the same for the sites that are not healthy.
    - ``score``: the mean of the final model's accuracies on the rare digits and on the others.
    - ``undisturbed score``: the same for FedAvg without peers, in which all sites always count.
    - ``seconds``: until the healthy sites have ended their last round.
    - ``split rounds``: those that the healthy sites have ended with several models.
    """

    def __init__(self, scene: Scene, nursery: trio.Nursery) -> None:
        self._scene = scene
        self._nursery = nursery
        self._task = MarkedTask(scene)
        self.sites = [SceneSite(number, scene, self._task) for number in range(len(scene.links))]
        self._healthy = [site for site in self.sites if scene.is_healthy(site.number)]
        self._decisions = Decisions()
        self._round = 0  # of the first site that has begun it
        self._has_mishap_occurred = False
        self.begin_round(0)
        if scene.decides:
            self._let_decide(self.sites[-1], scene.first_troubled_round)

    def begin_round(self, round: int) -> None:
        """Give all links the rates of a round, if no site has begun it before."""
        self._round = max(self._round, round)
        for site, link in zip(self.sites, self._scene.links, strict=True):
            site.machine.rate = link.rate_in(self._round) / link.downlink_factor

    async def run(self) -> Outcome:
        """Run until all sites have left."""
        self._nursery.start_soon(self._cause_mishap)
        for site in self.sites:
            self._nursery.start_soon(site.run, self)
            await trio.sleep(timeline.rng.uniform(0.05, 0.3))
        while timeline.now < LONGEST_RUN and not all(site.final for site in self.sites):  # noqa: ASYNC110
            await trio.sleep(1)
        has_result = all(site.final for site in self._healthy)
        return Outcome(
            problems=list(self._problems()) if has_result else ["the run has not ended"],
            missed=[],
            log=self._log(),
            seconds=timeline.now,
            cpu_seconds=time.process_time(),
            trace=network.trace.hexdigest()[:16],
            figures=self._figures() if has_result else {},
        )

    async def _cause_mishap(self) -> None:
        mishap = self._scene.mishap
        site = self.sites[-1]
        if mishap is None:
            return
        if mishap.kind in SLOW_METHODS:
            self._slow_down(site, mishap)
            return
        await site.has_trained.wait()
        self._has_mishap_occurred = True
        if mishap.kind == "sleep":
            await site.sleep(mishap.seconds)
        elif mishap.kind == "jammed downlink":
            site.machine.host.down.rate = JAMMED_RATE
            await trio.sleep(mishap.seconds)
            self.begin_round(self._round)
        else:
            await site.kill()
            await trio.sleep(mishap.seconds)
            await site.run(self)

    def _let_decide(self, site: SceneSite, its_round: int) -> None:
        draw = seal_machine.deciders

        def deciders(members, round, previous):
            order = draw(members, round, previous)
            return sorted(order, key=lambda each: each != site.id) if round == its_round else order

        seal_machine.deciders = deciders  # each scene has a process of its own

    def _slow_down(self, site: SceneSite, mishap: Mishap) -> None:
        name = SLOW_METHODS[mishap.kind]
        method = getattr(RoundMerger, name)

        async def work_slowly(merger, job, *arguments):
            if PROCESS.get() is site.process and mishap.first <= job.round <= mishap.last:
                self._has_mishap_occurred = True
                await trio.sleep(mishap.seconds)
            return await method(merger, job, *arguments)

        setattr(RoundMerger, name, work_slowly)  # each scene has a process of its own

    def _problems(self) -> Iterator[str]:
        first = self._healthy[0]
        if self._scene.mishap is not None and not self._has_mishap_occurred:
            yield "the mishap has not occurred"
        yield from self._repeats()
        for site in self.sites:
            if site.final is None:
                yield f"{site.name} has not left"
            elif not _are_equal(site.final, first.final):
                yield f"{site.name} has left with another model"

    def _repeats(self) -> Iterator[str]:
        """Describe the trainings that have counted twice."""
        final = self._healthy[0].final
        # The final model may have come from a site whose earlier models were its own.
        source = next(
            (s for s in self.sites if _are_equal(s.averages[-1], final)), self._healthy[0]
        )
        models = [*source.averages, final]
        present = [site.number for site in self._healthy]
        # In the mode swarm, an older chunk replaces a missing one on purpose.
        for site in self._healthy if self._scene.settings == RING else self.sites:
            for round in sorted(site.trained):
                repeated = self._task.repeated(models, site.number, round, present)
                if repeated > MOST_REPEATED:
                    yield f"{repeated:.2f} of round {round} of {site.name} has counted twice"

    def _figures(self) -> dict[str, float]:
        models = defaultdict(set)
        for site in self._healthy:
            for report in site.reports:
                models[report.round].add(report.model_hash)
        others = [site for site in self.sites if site not in self._healthy]
        return {
            "kept": min(map(self._kept, self._healthy)),
            "kept of others": min(map(self._kept, others), default=1),
            "score": fmean(self._task.score(self._healthy[0].final)),
            "undisturbed score": fmean(self._task.undisturbed_score()),
            "seconds": max(site.ended_at for site in self._healthy),
            "split rounds": sum(len(each) > 1 for each in models.values()),
        }

    def _kept(self, site: SceneSite) -> float:
        return fmean(min(1, share) for share in self._shares(site))

    def _shares(self, site: SceneSite) -> list[float]:
        final = self._healthy[0].final
        return [self._task.kept(final, site.number, round) for round in sorted(site.trained)]

    def _log(self) -> list[str]:
        lines = [
            f"{when:8.3f} {site.name} {describe_event(event)}"
            for site in self.sites
            for when, event in site.history
        ]
        for site in self.sites if self._healthy[0].final else ():
            shares = " ".join(f"{share:.2f}" for share in self._shares(site))
            lines.append(f"{timeline.now:8.3f} {site.name} KEPT, by round: {shares}")
        text = "\n".join([*lines, *self._decisions.lines])
        for site in self.sites:
            text = text.replace(site.id, site.name).replace(site.id[-6:], site.name)
        return sorted(text.splitlines())


def _are_equal(one: Weights, other: Weights) -> bool:
    return all(np.array_equal(values, other[name]) for name, values in one.items())


def _copy(weights: Weights) -> Weights:
    return {name: np.array(values) for name, values in weights.items()}
