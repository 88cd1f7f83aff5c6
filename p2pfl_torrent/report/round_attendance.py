"""Finds out whose updates were merged in which rounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pfl_torrent.fleetlog.run_history import RoundAttendance
from p2pfl_torrent.report.run_summary import RunSummary
from p2pfl_torrent.wording import describe_counted_updates, in_rounds, ranges, sorted_names

MAX_GROUPS = 3  # most groups of rounds in the headline; of more, only the worst
MAX_ROWS = 12  # most members with a row of their own, if some lack an update
TITLE = "Whose update was merged"
HEADS = ("member", "counted in rounds", "not counted")

REASONS = {
    "missing": "did not arrive in time", "absent": "took no part", "left": "had left",
    "late": "too late", "dropped": "too late", "refused": "could not be averaged",
    "another base": "could not be averaged", "repeated": "its former key counted",
}  # fmt: skip
"""Why an update was not merged, by its status in the round's report."""


def round_attendance(run: RunSummary) -> list[RoundAttendance]:
    """Return the attendance of each round in which updates were merged."""
    found: list[RoundAttendance] = []
    known: set[str] = set()
    for number, _ in run.reports():
        attendance = run.attendance(number, known)
        if attendance is not None:
            known |= attendance.counted
            found.append(attendance)
    return found


def describe_attendance(run: RunSummary, rounds: Sequence[RoundAttendance]) -> str:
    """Describe the rounds with missing updates, and name the members; empty if there are none."""
    alike: defaultdict[tuple[int, int, tuple[str, ...]], list[int]] = defaultdict(list)
    for each in rounds:
        if len(each.counted) < each.expected:
            missing = tuple(sorted_names(map(run.name_of, each.lacking)))
            alike[len(each.counted), each.expected, missing].append(each.round)
    texts = {
        key: describe_counted_updates(*key, f" {in_rounds(numbers)}")
        for key, numbers in alike.items()
    }
    if len(alike) <= MAX_GROUPS:
        return "; ".join(texts.values())
    worst = min(alike, key=lambda key: (key[0] - key[1], alike[key]))
    short = sum(map(len, alike.values()))
    return f"not all counted in {short} of them, fewest: {texts[worst]}"


@dataclass(frozen=True, slots=True)
class MemberRounds:
    """The rounds of one member.

    Attributes:
        member: the member's name.
        counted: rounds in which its update was merged.
        not_counted: the other rounds, by reason.
        counted_late: rounds whose update was merged in a later round.
    """

    member: str
    counted: Sequence[int]
    not_counted: Mapping[str, Sequence[int]]
    counted_late: Sequence[int]


def late_updates(run: RunSummary) -> set[tuple[str, int]]:
    """Return (owner, round) of the updates that another peer merged in a later round."""
    return {
        (own.owner, own.trained_round)
        for peer in run.peers.values()
        for report in peer.reports.values()
        for own in report.owners
        if own.status == "late" and own.owner != peer.peer
    }


def rounds_by_member(run: RunSummary, rounds: Sequence[RoundAttendance]) -> list[MemberRounds]:
    """Return the attendance of each member, those without a log last."""
    places = {peer.peer: place for place, peer in enumerate(run.peers.values())}
    members = {member for each in rounds for member in (*each.counted, *each.lacking)}
    late = late_updates(run)
    dead = {each.round: run.dead_in(each.round) for each in rounds}
    found = []
    for member in sorted(members, key=lambda member: (places.get(member, len(places)), member)):
        reasons: defaultdict[str, list[int]] = defaultdict(list)
        counted_late = []
        for each in rounds:
            if member in each.lacking and (member, each.round) in late:
                counted_late.append(each.round)
            elif member in each.lacking:
                status = "absent" if member in dead[each.round] else each.lacking[member]
                reasons[REASONS.get(status, status)].append(each.round)
        counted = [each.round for each in rounds if member in each.counted]
        found.append(MemberRounds(run.name_of(member), counted, reasons, counted_late))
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
    return "; ".join(parts) or "none"
