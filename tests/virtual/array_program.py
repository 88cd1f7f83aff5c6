"""A program that loops over a peer's rounds, without torch and threads."""

import trio

from p2pfl_torrent import PeerStoppedError
from p2pfl_torrent.core.model.drift_correction import next_controls
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.peer.sum_arguments import SumArguments
from tests.virtual.ledger import Ledger, Weights
from tests.virtual.sites import Site


class ArrayProgram:
    """Implements ``sites.Program``."""

    def __init__(self, site: Site) -> None:
        self._site = site
        weights = site.task.start_weights(site.number)
        self._names = tuple(weights)
        spec = ModelSpec(tuple(TensorSpec(name, "F32", w.shape) for name, w in weights.items()))
        self._peer = site.observe(PeerRunner(site.config, spec, weights))
        self._scope = trio.CancelScope()

    def stop(self, error: BaseException) -> None:
        self._peer.failure = error
        self._scope.cancel()

    async def run(self) -> Weights | None:
        with self._scope:
            async with self._peer.run():
                await self._loop()
                self._site.enter("leaving")
            if self._peer.member.departure.is_apart and self._site.case.split:
                raise PeerStoppedError("as Peer does, for a site that has ended apart")
            final = self._peer.member.final_weights.weights
            return {name: final[name] for name in self._names}
        return None

    async def _loop(self) -> None:
        site = self._site
        peer = self._peer
        weights = start = peer.member.start_weights()
        origins = CallOrigins()
        for round in peer.member.rounds():
            site.round = round
            samples = site.task.samples_of(site.number) if peer.member.is_drawn else 0
            if site.case.calls_sum:
                site.enter("summing")
                site.sums.append((round, await _sum(peer, origins, round << site.number)))
            site.enter("training")
            if peer.member.is_drawn:
                weights = await self._train(weights, round)
            if site.is_gone:
                return
            site.enter("waiting")
            if site.case.false_downlink and site.number == 1:
                _claim_downlink(peer, site.case.false_downlink)
            result = await peer.member.exchange(self._update(start, weights), samples, {})
            peer.member.reports.finished(result.report)
            if result.report.solo and site.case.leaves_when_alone:
                site.is_lost = True
                return
            weights = result.weights or weights
            start = result.weights or start

    async def _train(self, start: Weights, round: int) -> Weights:
        site = self._site
        if isinstance(site.task, Ledger):
            site.task.trainers[round].add(site.number)  # also if a fault ends this training
        steps = await self._take_steps()
        return site.task.train({n: start[n] for n in self._names}, site.number, round, steps)

    async def _take_steps(self) -> int:
        """Spend a training's seconds, or fewer if the round is due; return the steps done."""
        site = self._site
        member = self._peer.member
        steps = site.case.steps
        if not (site.case.reports_progress or member.work.is_on):
            await trio.sleep(site.case.trainings[site.number])
            return steps
        for done in range(1, steps + 1):
            await trio.sleep(site.step_seconds)
            member.work.report(done, steps)
            if site.case.reports_progress:
                member.progress(done, steps, None)
            if member.check_due():
                break
        return done

    def _update(self, start: Weights, trained: Weights) -> Weights:
        """Return the weights and, as the files of ``init`` need them, mean gradients."""
        update = {name: trained[name].copy() for name in self._names}
        plan = self._peer.member.plan
        if plan.terms.drift_correction:
            sums = {
                name: (start[name] - trained[name], self._site.case.steps) for name in self._names
            }
            update |= next_controls(plan.model, start, sums.get, is_resumed=False)
        return update


async def _sum(peer: PeerRunner, origins: CallOrigins, value: int) -> int:
    call = SumArguments({"value": value}, None, origins.current("value"))
    result = await peer.member.sum(call.arrays, call.shown, call.origin, call.labels)
    return call.convert(result, peer.config)["value"]


def _claim_downlink(peer: PeerRunner, rate: int) -> None:
    """Make a peer report a downlink that it has not measured."""
    machine = peer.member.life.machine
    machine.route.review_downlink = lambda now: rate
    if machine.mode.has_committees:
        machine.state.seen.downlink = rate
