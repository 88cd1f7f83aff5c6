"""A program that loops over a peer's rounds, without torch and threads."""

from __future__ import annotations

import trio

from p2pfl_torrent.core.model.drift_correction import next_controls
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.peer.sum_arguments import SumArguments
from tests.virtual.ledger import TENSORS, Weights, samples_of
from tests.virtual.sites import STEPS, Site


class ArrayProgram:
    """Implements ``sites.Program``."""

    def __init__(self, site: Site) -> None:
        self._site = site
        spec = ModelSpec(tuple(TensorSpec(name, "F32", (site.case.values,)) for name in TENSORS))
        self._peer = site.observe(PeerRunner(site.config, spec, site.start_weights()))
        self._scope = trio.CancelScope()

    def stop(self, error: BaseException) -> None:
        self._peer.failure = error
        self._scope.cancel()

    async def run(self) -> Weights | None:
        with self._scope:
            async with self._peer.run():
                await self._loop()
                self._site.enter("leaving")
            return self._peer.member.final_weights.weights
        return None

    async def _loop(self) -> None:
        site = self._site
        peer = self._peer
        weights = start = peer.member.start_weights()
        origins = CallOrigins()
        for round in peer.member.rounds():
            site.round = round
            samples = samples_of(site.number) if peer.member.is_drawn else 0
            if site.case.calls_sum:
                site.enter("summing")
                site.sums.append((round, await _sum(peer, origins, round << site.number)))
            site.enter("training")
            if peer.member.is_drawn:
                weights = await self._train(weights, round)
            if site.is_gone:
                return
            site.enter("waiting")
            result = await peer.member.exchange(self._update(start, weights), samples, {})
            peer.member.reports.finished(result.report)
            weights = result.weights or weights
            start = result.weights or start

    async def _train(self, start: Weights, round: int) -> Weights:
        site = self._site
        trained = site.ledger.train(start, site.number, round)
        for done in range(1, STEPS + 1):
            await trio.sleep(site.step_seconds)
            self._peer.member.work.report(done, STEPS)
            self._peer.member.progress(done, STEPS, None)
            if self._peer.member.check_due():
                return site.ledger.train(start, site.number, round, STEPS / done)
        return trained

    def _update(self, start: Weights, trained: Weights) -> Weights:
        """Return the weights and, as the files of ``init`` need them, mean gradients."""
        update = {name: trained[name].copy() for name in TENSORS}
        plan = self._peer.member.plan
        if plan.terms.drift_correction:
            sums = {name: (start[name] - trained[name], STEPS) for name in TENSORS}
            update |= next_controls(plan.model, start, sums.get, is_resumed=False)
        return update


async def _sum(peer: PeerRunner, origins: CallOrigins, value: int) -> int:
    call = SumArguments({"value": value}, None, origins.current("value"))
    result = await peer.member.sum(call.arrays, call.shown, call.origin, call.labels)
    return call.convert(result, peer.config)["value"]
