"""Describes whose updates have counted in which rounds, from the accounts of the rounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pfl_torrent.core.round_account import IN_AVERAGE, Outcome, RoundAccount
from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import in_rounds, ranges

MAX_GROUPS = 3  # most groups of rounds in the headline; of more, only the worst
MAX_ROWS = 12  # most members with a row of their own, if some lack an update
TITLE = "Whose update was merged"
HEADS = ("member", "counted in rounds", "not counted")


def round_attendance(run: RunSummary) -> list[RoundAccount]:
    """Return the account of each round, from the first that a log begins to the last finished."""
    reports = [report for peer in run.peers.values() for report in peer.reports.values()]
    begun = [*(peer.first_round for peer in run.peers.values()), *(each.round for each in reports)]
    end = max((each.next_round for each in reports), default=0)
    return [run.account(number) for number in range(min(filter(None, begun), default=0), end)]


def describe_attendance(run: RunSummary, rounds: Sequence[RoundAccount]) -> str:
    """Describe the rounds with missing updates, and name the members; empty if there are none."""
    alike: defaultdict[str, list[RoundAccount]] = defaultdict(list)
    for each in rounds:
        if text := run.describe_lacking(each):
            alike[text].append(each)

    def describe(same: Sequence[RoundAccount]) -> str:
        return run.describe_lacking(same[0], f" {in_rounds(each.round for each in same)}")

    if len(alike) <= MAX_GROUPS:
        return "; ".join(map(describe, alike.values()))
    worst = min(alike.values(), key=lambda same: len(same[0].counted) - same[0].expected)
    return f"not all counted in {sum(map(len, alike.values()))} of them, fewest: {describe(worst)}"


@dataclass(frozen=True, slots=True)
class MemberRounds:
    """The rounds of one member.

    Attributes:
        member: the member's name.
        counted: rounds in which its update was merged.
        not_counted: the other rounds, by reason.
        counted_late: rounds whose update was merged in a later round.
        unknown: rounds of which the logs do not say.
    """

    member: str
    counted: Sequence[int]
    not_counted: Mapping[str, Sequence[int]]
    counted_late: Sequence[int]
    unknown: Sequence[int]


def rounds_by_member(run: RunSummary) -> list[MemberRounds]:
    """Return the attendance of each member, those without a log last."""
    rounds = round_attendance(run)
    places = {peer.peer: place for place, peer in enumerate(run.peers.values())}
    members = {member for each in rounds for member in each.outcomes}
    found = []
    for member in sorted(members, key=lambda member: (places.get(member, len(places)), member)):
        numbers: defaultdict[Outcome, list[int]] = defaultdict(list)
        for each in rounds:
            numbers[each.outcome(member)].append(each.round)
        numbers.pop(Outcome.EXCUSED, None)
        counted = sorted(number for outcome in IN_AVERAGE for number in numbers.pop(outcome, ()))
        late = numbers.pop(Outcome.LATER, [])
        unknown = numbers.pop(Outcome.UNKNOWN, [])
        reasons = {outcome.value: each for outcome, each in numbers.items()}
        found.append(MemberRounds(run.name_of(member), counted, reasons, late, unknown))
    return found


def attendance_rows(members: Sequence[MemberRounds]) -> list[tuple[str, str, str]]:
    """Return a row of text for each member; if there are many, those without gaps share one."""
    with_gaps = [each for each in members if each.not_counted or each.counted_late]
    shown = with_gaps if with_gaps and len(members) > MAX_ROWS else members
    rows = [
        (
            each.member,
            _describe_counted(each),
            ", ".join(f"{ranges(rounds)}: {why}" for why, rounds in each.not_counted.items()),
        )
        for each in shown
    ]
    if len(shown) < len(members):
        rows.append((f"{len(members) - len(shown)} others", "all since they joined", ""))
    return rows


def _describe_counted(member: MemberRounds) -> str:
    parts = [ranges(member.counted)] if member.counted else []
    parts += [f"late: {ranges(member.counted_late)}"] if member.counted_late else []
    parts += [f"unknown: {ranges(member.unknown)}"] if member.unknown else []
    return "; ".join(parts) or "none"
