"""Injects a case's split."""

import math
from collections.abc import Sequence

import trio

from simulation.wait_watch import WaitWatch
from tests.virtual.cases import Split
from tests.virtual.sites import Site
from tests.virtual.world import network, timeline


class Partition:
    """Cuts all paths between two parts of the sites for a time.

    Attributes:
        began_at, healed_at: infinite until then.
    """

    def __init__(self, split: Split, sites: Sequence[Site], waits: WaitWatch) -> None:
        self.began_at = math.inf
        self.healed_at = math.inf
        self._split = split
        self._sites = sites
        self._waits = waits
        self._has_begun = {split.first: trio.Event(), split.last: trio.Event()}

    def note_round(self, round: int) -> None:
        """Record that a site has begun a round."""
        for awaited, event in self._has_begun.items():
            if round >= awaited:
                event.set()

    async def run(self) -> None:
        split = self._split
        await self._has_begun[split.first].wait()
        await trio.sleep(split.begins_after)
        self.began_at = timeline.now
        self._set_blocked(True)
        with trio.move_on_after(split.longest):
            await self._has_begun[split.last].wait()
            await trio.sleep(split.heals_after)
        self.healed_at = timeline.now
        self._set_blocked(False)

    def across_from(self, site: Site) -> list[Site]:
        """Return the sites of the other part."""
        part = self._split.part
        return [each for each in self._sites if (each.number in part) != (site.number in part)]

    def _set_blocked(self, is_blocked: bool) -> None:
        self._waits.record_change()
        for site in self._sites:
            site.note("FAULT: split" if is_blocked else "FAULT is over: split")
            for other in self.across_from(site):
                network.set_blocked(site.machine, other.machine, is_blocked)
