"""Describes slow links: what they have cost, and which deadline they need."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median

from p2pfl_torrent.runlog.page.deadline_advice import advised_deadline
from p2pfl_torrent.runlog.page.plotting import format_bit_rate
from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.runlog.page.slow_links import RECEIVED, SENT, SlowLink, slowest_uplink
from p2pfl_torrent.wording import duration, in_rounds, some_of, sorted_names

RATES = {RECEIVED: "it received at", SENT: "its updates came at"}
"""How to describe the speed of a slow link in each direction."""

MAX_SECONDS = 1000  # below which whole minutes are too coarse for a cost


def describe_links(run: RunSummary, links: Sequence[SlowLink]) -> Iterator[str]:
    """Yield a sentence on the links that have cut rounds, and one on those that delayed rounds."""
    if cutting := [link for link in links if link.cut_rounds]:
        when = in_rounds(number for link in cutting for number in link.cut_rounds)
        advice = "Without bittorrent.timeout, rounds wait for every link"
        if seconds := advised_deadline(run, cutting):
            advice = f"Set bittorrent.timeout to {seconds:g} or more"
        yield f"{_name_links(run, cutting)}: the exchange ended too early {when}. {advice}."
    if delaying := [link for link in links if not link.cut_rounds]:
        when = in_rounds(number for link in delaying for number in link.rounds)
        text = f"{_name_links(run, delaying)} {when}"
        if lost := lost_seconds(run, links):
            longer = f"{lost:.0f} s" if 10 <= lost < MAX_SECONDS else duration(lost)
            text += f", which made the rounds about {longer} longer in all"
        yield f"{text}."


def lost_seconds(run: RunSummary, links: Sequence[SlowLink]) -> float:
    """Return by how much the rounds would be shorter if these links were like the others.

    That is unknown, and so 0, if a link has cut rounds, or if training overlaps the exchange.
    """
    overlaps = any("federate.overlap" in peer.settings for peer in run.peers.values())
    if overlaps or any(link.cut_rounds for link in links):
        return 0.0
    return sum(sum(link.lost_seconds) for link in links)


def describe_slowest_uplink(run: RunSummary, links: Sequence[SlowLink]) -> Iterator[str]:
    """Name the slowest timed uplink, unless another slow link has distorted the timing."""
    if (slowest := slowest_uplink(run)) is None:
        return
    peer, rate = slowest
    if not links or any(link.peer == peer and SENT in link.rates for link in links):
        yield f"{run.name_of(peer)} had the slowest measured uplink, {format_bit_rate(rate)}."


def _name_links(run: RunSummary, links: Sequence[SlowLink]) -> str:
    if len(links) > 1:
        names = sorted_names(run.name_of(link.peer) for link in links)
        return f"The links of {some_of(names)} were slow"
    [link] = links
    if not link.peer:
        return "At least one link was slow" if run.lacks_logs else "Most links were slow"
    text = f"{run.name_of(link.peer)}'s link was slow"
    rates = [
        f"{RATES[way]} {format_bit_rate(8 * median(found))}"
        for way, found in sorted(link.rates.items())
        if found
    ]
    # A lead receives only a part of an update, so these rates would not be those of the link.
    return f"{text} ({', '.join(rates)})" if rates and run.mode != "reduce" else text
