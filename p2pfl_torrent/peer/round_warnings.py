"""Explains to the user why a round's result is worse than expected, and what to do."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import RoundReport, WarningIssued
from p2pfl_torrent.wording import describe_unsummed, named

MORE_TIME = "Raise bittorrent.timeout at every peer, or train less in a round at the slow ones."


def round_warnings(
    report: RoundReport, terms: Terms, local: PeerId, live: Collection[PeerId], num_chunks: int
) -> Iterator[WarningIssued]:
    """Yield the warnings of a finished round.

    Args:
        live: the live members. One of them that has no update had no data, which is no fault.
    """
    for topic, problem in _problems(report, terms, local, live, num_chunks):
        yield WarningIssued(topic, f"In round {report.round}, {problem}")


def _problems(
    report: RoundReport, terms: Terms, local: PeerId, live: Collection[PeerId], num_chunks: int
) -> Iterator[tuple[str, str]]:
    if report.solo:
        yield (
            "solo round",
            f"fewer than {terms.rounds.min_members} members were left, so nothing was averaged. "
            "Start the others, or raise federate.wait_timeout to wait longer for them.",
        )
    elif report.untouched == num_chunks:
        yield "no average", f"nothing was averaged, because {_too_few(terms)}. {MORE_TIME}"
    else:
        if report.untouched:
            share = f"{report.untouched} of {num_chunks} chunks of the model"
            yield "partial average", f"{share} got no average: {_too_few(terms)}. {MORE_TIME}"
        yield from _missing_updates(report, local, live)
        if report.unsummed and not (terms.privacy and terms.privacy.noise_multiplier):
            advice = "Tell those sites, and set federate.secure_absent to 0 in the next run."
            yield "unsummed members", f"{describe_unsummed(report.unsummed)}. {advice}"
    if report.doubtful:
        yield (
            "too few to compare",
            f"{terms.aggregator} had too few updates to keep out those of federate.byzantine "
            "dishonest members. Keep more members running.",
        )
    if report.attested is False:
        yield (
            "unconfirmed weights",
            "this peer caught up with weights that no quorum of the members has confirmed. "
            "Compare report.model_hash with the other sites.",
        )


def _too_few(terms: Terms) -> str:
    if terms.secure_sums is not None:
        return f"a secure sum needs {terms.secure_sums.needed} updates, and fewer came in time"
    least = make_aggregator(terms.aggregator, terms.aggregation).least
    if least > 1:
        return f"{terms.aggregator} needs {least} updates, and fewer came in time"
    return "no usable update came in time"


def _missing_updates(
    report: RoundReport, local: PeerId, live: Collection[PeerId]
) -> Iterator[tuple[str, str]]:
    if report.late:
        yield "late update", f"this peer's update came too late for the average. {MORE_TIME}"
    others = [each for each in report.owners if each.owner != local]
    slow = {each.owner for each in others if each.status in ("missing", "dropped")}
    if report.below_min_completion:
        slow |= {each.owner for each in others if each.status == "partial"}
    if slow:
        names = named(sorted(slow))
        yield "slow members", f"the updates of {names} did not arrive in time. {MORE_TIME}"
    gone = {each.owner for each in others if each.status in ("absent", "left", "dead")}
    absent: list[str] = sorted(gone.difference(live))
    if (unknown := min(report.never_joined, report.expected - report.members)) > 0:
        absent.append(f"{unknown} that never joined")
    if absent:
        yield (
            "absent members",
            f"the average lacks members that were not running: {named(absent)}. The model does "
            "not learn from their data until they are started.",
        )
    if unusable := {each.owner for each in others if each.status in ("refused", "another base")}:
        yield (
            "unusable updates",
            f"the updates of {named(sorted(unusable))} were left out: their values were invalid, "
            "or they changed weights that this peer lacks. Look at the logs of those sites.",
        )
