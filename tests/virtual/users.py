"""The people at the sites. They start a program that has ended only if a site has asked for it."""

from collections.abc import Sequence

import trio

from p2pfl_torrent import RoundFinished
from tests.virtual.sites import CHECK_BOOTSTRAP, START_ALL, Site

DELAY = 20.0  # seconds
LONG_WAIT = 150.0  # seconds, more than the default of federate.wait_timeout
START_ONE = "start one of them again"
START_OTHERS = ("start the others again", "start it again")


def follow_advice_to_restart(sites: Sequence[Site], nursery: trio.Nursery) -> None:
    """Follow one printed advice, once the sites have had time to recover by themselves."""
    if any(site.away.locked() or trio.current_time() < site.changed_at + DELAY for site in sites):
        return
    ended = [site for site in sites if site.phase == "ended"]
    for site in sites:
        if not site.is_gone and (chosen := _asked_for(site, ended)):
            site.note(f"USER: starts {', '.join(each.name for each in chosen)} again")
            # A site that is just ending its rounds still needs all sites to be started again.
            site.printed = [line for line in site.printed if START_ALL in line.lower()]
            for each in chosen:
                each.start(nursery)
            return


def _asked_for(site: Site, ended: list[Site]) -> list[Site]:
    if site.final is not None:
        return []
    if site.phase == "ended":
        return ended if site.has_printed(START_ALL, CHECK_BOOTSTRAP) else []
    finished = [each for each in ended if each.final is not None]
    if finished and site.has_printed(START_ONE):
        return finished[:1]
    if not site.has_printed(START_ONE, *START_OTHERS):
        return []
    # A site that has left for good returns only when the wait for it has been seen to end,
    # or if that is the only advice.
    is_long = trio.current_time() > site.changed_at + LONG_WAIT
    is_only_way = is_long and not site.has_printed("go-on")
    return ended if is_only_way or _has_waited_in_vain(site) else finished


def _has_waited_in_vain(site: Site) -> bool:
    reports = (event.report for _, event in site.history if isinstance(event, RoundFinished))
    return any(report.solo for report in reports)
