"""Cuts the power of one site or of all at a sync, and restarts them from what is left."""

import random
from collections.abc import Sequence
from pathlib import Path

import trio

from tests.virtual.cases import Cut, Fault
from tests.virtual.disks import Disk, watch_syncs, write_state
from tests.virtual.sites import Site
from tests.virtual.timeline import PROCESS
from tests.virtual.world import timeline

DOWN_SECONDS = 5.0


class PowerSupply:
    """Follows the sites' disks from now on, and injects a ``Cut``.

    Attributes:
        syncs: of all sites, until the cut.
        spoilt: the rounds that were open when a disk lost chunks.
    """

    def __init__(self, cut: Cut, sites: Sequence[Site], nursery: trio.Nursery) -> None:
        self.syncs = 0
        self.spoilt: set[int] = set()
        self._cut = cut
        self._sites = sites
        self._nursery = nursery
        self._disks = {site: Disk(site.state_dir) for site in sites}
        self._has_cut = trio.Event()
        self._stopped: list[Site] = []
        watch_syncs(self._note_sync)
        nursery.start_soon(self._restart_after_cut)

    def missed(self) -> list[Fault]:
        """Return the cut as a fault, if it was planned and has stopped no site."""
        if self._cut.sync < 0 or any(site.suffered for site in self._sites):
            return []
        return [Fault("power cut", 0, 0, "waiting", 0.0, DOWN_SECONDS)]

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
        site.note(f"SYNC {self.syncs}: {names}")
        if self.syncs == self._cut.sync and self._cut.delay:
            timeline.call_at(timeline.now + self._cut.delay, self._cut_power, site)
        elif self.syncs == self._cut.sync:
            self._cut_power(site)
        self.syncs += 1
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
                self.spoilt.update(range(min(each.round for each in self._sites), site.round + 1))
            if site.phase == "ended":
                write_state(state, site.state_dir)
            else:
                site.lose_power(state)
                self._stopped.append(site)
