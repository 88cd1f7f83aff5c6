"""Cuts the power of one site or of all at a sync, and restarts them from what is left."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import trio

from p2pfl_torrent.core import user_events as events
from tests.virtual import checks
from tests.virtual.cases import Case, Fault, Outcome
from tests.virtual.disks import Disk, watch_syncs, write_state
from tests.virtual.ledger import TOLERANCE, samples_of
from tests.virtual.power_cuts import NEVER
from tests.virtual.sites import Site
from tests.virtual.swarm import Swarm
from tests.virtual.timeline import PROCESS
from tests.virtual.world import timeline

DOWN_SECONDS = 5.0


class CutSwarm(Swarm):
    """The sites of a case with a ``Cut``."""

    def __init__(self, case: Case, nursery: trio.Nursery) -> None:
        super().__init__(case, nursery)
        self._cut = case.cut
        self._disks: dict[Site, Disk] = {}
        self._syncs = 0
        self._has_cut = trio.Event()
        self._stopped: list[Site] = []
        self._spoilt: set[int] = set()  # rounds that were open when a disk lost chunks

    async def run(self) -> Outcome:
        outcome = await super().run()
        if self._cut != NEVER and not any(site.suffered for site in self._sites):
            outcome.missed.append(Fault("power cut", 0, 0, "waiting", 0.0, DOWN_SECONDS))
        return replace(outcome, exemptions={}, figures={"syncs": self._syncs})

    def _configure(self, node: str | None) -> None:
        super()._configure(node)
        self._disks = {site: Disk(site.state_dir) for site in self._sites}
        watch_syncs(self._note_sync)
        self._nursery.start_soon(self._restart_after_cut)

    async def _restart_after_cut(self) -> None:
        """Run in a task of its own, because one that a site starts would freeze with that site."""
        await self._has_cut.wait()
        for site in self._stopped:
            fault = Fault("power cut", site.number, site.round, "waiting", 0.0, DOWN_SECONDS)
            self._nursery.start_soon(site.suffer, fault, self._nursery)

    def _note_sync(self, paths: list[Path]) -> None:
        if self._has_cut.is_set():
            return
        site = next(each for each in self._sites if each.machine.ip == PROCESS.get().ip)
        names = " ".join(path.name for path in paths) or "a commit"
        site.note(f"SYNC {self._syncs}: {names}")
        if self._syncs == self._cut.sync and self._cut.delay:
            timeline.call_at(timeline.now + self._cut.delay, self._cut_power, site)
        elif self._syncs == self._cut.sync:
            self._cut_power(site)
        self._syncs += 1
        for path in paths:
            self._disks[site].sync(path)

    def _cut_power(self, syncing: Site) -> None:
        self._has_cut.set()
        rng = random.Random(self._cut.seed)
        for site in self._sites if self._cut.hits_all else [syncing]:
            disk = self._disks[site]
            state = disk.after_cut(self._cut.loss, rng)
            whole = disk.after_cut("nothing", rng)
            if any(state.get(path) != whole[path] for path in whole if path.match("updates/*")):
                self._spoilt.update(range(min(each.round for each in self._sites), site.round + 1))
            if site.phase == "ended":
                write_state(state, site.state_dir)
            else:
                site.lose_power(state)
                self._stopped.append(site)

    def _problems(self) -> Iterator[str]:
        sites = self._sites
        yield from checks.failures_of(sites)
        if all(site.final is not None for site in sites):
            yield from checks.one_model(sites)
            yield from self._wrong_shares()
            yield from self._uncounted_privacy()

    def _wrong_shares(self) -> Iterator[str]:
        """Check that no training counts twice, and that a cut costs at most its own round."""
        case = self._case
        has_noise = "privacy.clip_norm" in case.settings
        weights = [1 if has_noise else samples_of(site.number) for site in self._sites]
        spoilt = self._spoilt | checks.spoilt_rounds(case, self._sites)
        for round in self._ledger.trainers:
            shares = self._ledger.shares(self._sites[0].final, round)
            for site, (weight, share) in enumerate(zip(weights, shares, strict=True)):
                errors = share - weight / sum(weights)
                error = abs(errors.mean()) / 5 if has_noise else abs(errors).max()
                is_fedavg = error <= TOLERANCE
                if not is_fedavg and round not in spoilt:
                    yield f"s{site} has {share.min():.3f} to {share.max():.3f} of round {round}"
            # The sites' values alternate, so a chunk may have one value more of some sites.
            if (total := sum(share.mean() for share in shares)) > 1 + 10 * TOLERANCE:
                yield f"the shares of round {round} add up to {total:.3f}"

    def _uncounted_privacy(self) -> Iterator[str]:
        history = [event for site in self._sites for _, event in site.history]
        seen = {
            (each.owner, each.round) for each in history if isinstance(each, events.ManifestSeen)
        }
        for site in self._sites:
            finished = (e.report for _, e in site.history if isinstance(e, events.RoundFinished))
            for report in filter(lambda report: report.privacy, finished):
                sent = sum((site.id, round) in seen for round in range(report.round + 1))
                if report.privacy.updates < sent:
                    yield f"{site.name} counts {report.privacy.updates} of its {sent} updates"
