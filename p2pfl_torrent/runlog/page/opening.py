"""Sums up a run in its first sentence: who dropped out, the result, and what held it up."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from p2pfl_torrent.runlog.page.link_findings import lost_seconds
from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.runlog.page.site_findings import describe_lost_sites
from p2pfl_torrent.runlog.page.slow_links import slow_links
from p2pfl_torrent.wording import counted, named, printable

NUMBERS = ("no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten")
MIN_LINK_SHARE = 0.1  # of the rounds' time; a link that costs less is left to the findings


def opening(run: RunSummary) -> str:
    """Return a sentence such as "One peer stopped early; seven reached accuracy 0.856"."""
    losses = list(_losses(run))
    if run.lacks_logs:
        parts = [*describe_lost_sites(run), *losses, _result(run, is_first=False), *_links(run)]
        return f"Seen from {named(list(run.peers))}: {'; '.join(parts)}."
    result = _result(run, is_first=not losses)
    if run.down:  # these kills belong to the experiment, so they do not come first
        result += f", with {_spelt(len(run.down))} killed on purpose"
    text = "; ".join([*losses, result, *_links(run)])
    return f"{text[0].upper()}{text[1:]}."


def _spelt(count: int, thing: str = "") -> str:
    word = NUMBERS[count] if count < len(NUMBERS) else str(count)
    return counted(count, thing).replace(str(count), word) if thing else word


def _losses(run: RunSummary) -> Iterator[str]:
    dead = run.dead_in(run.last_report.round) if run.last_report else set()
    stopped = sum(
        peer.peer in dead or peer.stopped not in ("", "finished")
        for label, peer in run.peers.items()
        if label not in run.down
    )
    if stopped:
        yield f"{_spelt(stopped, 'peer')} stopped early"


def _result(run: RunSummary, *, is_first: bool) -> str:
    if run.last_report is None:
        return "no round was finished"
    last = run.last_report.round

    def who(labels: Collection[str]) -> str:
        count = _spelt(len(labels), "peer" if is_first else "")
        return named(list(labels)) if run.lacks_logs else count

    for name in sorted(run.score_names(), key=lambda name: "loss" in name.lower()):
        if (value := run.means(f"{name}_after").get(last)) is not None:
            scores = {each.scores("after").get(name) for each in run.scored_in(last).values()}
            note = " on average" if len(scores) > 1 else ""
            return f"{who(run.scored_in(last))} reached {printable(name)} {value:.3f}{note}"
    last, finishers = run.finishers()
    return f"{who(finishers)} finished round {last}"


def _links(run: RunSummary) -> Iterator[str]:
    links = slow_links(run)
    blamed = [link for link in links if link.cut_rounds] or links
    who = "slow links"
    if len(blamed) == 1 and blamed[0].peer:
        who = f"the link of {run.name_with_device(blamed[0].peer)}"
    if cut := {number for link in blamed for number in link.cut_rounds}:
        yield f"{who} missed the deadline in {_spelt(len(cut), 'round')}"
    elif lost := lost_seconds(run, links):
        share = lost / max(lost, _seconds_of_rounds(run))
        if share > MIN_LINK_SHARE:
            yield f"{who} took {share:.0%} of the time"


def _seconds_of_rounds(run: RunSummary) -> float:
    """Return the longest time that a peer has spent in rounds, without joining and leaving."""
    return max(
        peer.rounds[max(peer.rounds)].ended - peer.rounds[min(peer.rounds)].phase_times[0]
        for peer in run.peers.values()
        if peer.rounds
    )
