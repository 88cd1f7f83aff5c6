"""The figures that several displays show, as the cells of tables: sites, rounds and attendance."""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from p2pfl_torrent import wording
from p2pfl_torrent.core.membership.site_table import FAULT_STATES
from p2pfl_torrent.core.peer_statistics import SiteRow, SiteTable
from p2pfl_torrent.core.round_account import IN_AVERAGE, Outcome, RoundAccount
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_history import RoundHistory
from p2pfl_torrent.runlog.history.run_history import RunHistory

MAX_SCORES = 8  # columns in the table of sites
MAX_MEMBERS = 12  # most members with a row of their own, if some lack an update
MAX_HASHES = 2  # that fit into a cell
NOTABLE_DELAY = 1.0  # seconds
TO_MERGE = "To merge: the median peer's time from the end of training to the next model."
SKIPPED = "Model: a peer that has skipped a round has no model of that round."
STATE_NAMES = {"full": "disk full", "serving": "finishing"}
"""States of a site that displays call differently."""

CAUSES = {
    "silent": "stopped answering", "stopped": "was stopped", "failed": "ended with an error",
    "stuck": "was left out as stuck", "full": "ran out of disk space", "left": "left early",
    "revoked": "was revoked", "missing": "has not joined", "joining": "is joining",
    "downloading": "is downloading the model", "training": "is still training",
}  # fmt: skip
"""Completes "south ..." for the states in which a site holds up a round, or is not in it."""


class Table(NamedTuple):
    """A table of texts, for a page or a terminal. Without rows, it is not shown."""

    title: str
    heads: Sequence[str]
    rows: Sequence[Sequence[str]]
    caption: str = ""

    @property
    def sentence(self) -> str:
        """What replaces a long table whose rows differ only in their first cell; else ""."""
        return wording.describe_equal_rows(self.heads, self.rows)


def describe_wait(
    table: SiteTable, name_of: Callable[[str], str], time_of: Callable[[float], str] | None = None
) -> str:
    """Say for whom the round waits, and why; empty if it waits for nobody.

    Sites that merely train are named only if the round waits for no other.

    Args:
        time_of: formats the time of a fault; without it, that time is left out.
    """
    awaited = [row for row in table.rows if row.is_awaited]
    awaited = [row for row in awaited if row.state != "training"] or awaited
    if not awaited:
        return ""
    text = f"Waiting for {wording.some_of([name_of(row.peer) for row in awaited])}"
    if len(awaited) == 1 and (row := awaited[0]).state in CAUSES:
        text += f", which {CAUSES[row.state]}"
        if time_of and row.state in FAULT_STATES and row.since is not None:
            text += f" at {time_of(row.since)}"
    return f"{text}."


def describe_work_left(table: SiteTable) -> str:
    """Return ``15 min of work left``; empty if that is unknown."""
    seconds = table.seconds_left
    return f"{wording.duration(max(1, round(seconds)))} of work left" if seconds else ""


def site_cells(
    table: SiteTable, lines: int, name_of: Callable[[str], str]
) -> tuple[Sequence[SiteRow], Table]:
    """Return the sites that fit into some lines, and their table. What is unknown stays empty.

    Of too many sites, those that hold up the round come first, and the caption counts the others.
    """
    rows = list(table.rows)
    caption = ""
    if len(rows) > lines:
        rows.sort(key=lambda row: (not row.is_awaited, row.state not in FAULT_STATES))
        rest = Counter(_state_name(row) or "unknown" for row in rows[max(0, lines - 1) :])
        counts = ", ".join(f"{count} {state}" for state, count in rest.most_common())
        caption = f"{rest.total()} more: {counts}"
        del rows[max(0, lines - 1) :]
    names = dict.fromkeys(name for row in rows for name in row.scores)
    scores = sorted(names, key=lambda name: name != "accuracy")[:MAX_SCORES]

    def cells(row: SiteRow) -> list[str]:
        state = _state_name(row)
        if row.replaced_by:
            state = f"restarted as {name_of(row.replaced_by)}?"
        return [
            name_of(row.peer),
            state.upper() if row.state in FAULT_STATES else state,
            "" if row.since is None else wording.duration(max(1, round(table.time - row.since))),
            wording.duration(row.usual_seconds) if row.usual_seconds else "",
            f"{row.counted} of {row.rounds}" if row.rounds else "",
            *(wording.number(row.scores[name]) if name in row.scores else "" for name in scores),
        ]

    heads = ["site", "state", "for", "trains up to", "counted", *map(wording.printable, scores)]
    return rows, Table("", heads, list(map(cells, rows)), caption)


def _state_name(row: SiteRow) -> str:
    return STATE_NAMES.get(row.state, row.state)


def round_cells(run: RunHistory, round: RoundHistory) -> dict[str, str]:
    """Return a round's cells by their heads. Its first score has the head "score".

    "to merge" is the peers' median time from the end of their training to their next model, and
    "slowest" is the longest, with its peer. "merged" and "wasted" are bytes of chunks, at all peers
    that finished the round.
    """
    reports = round.reports.values()
    account = run.account(round.number)
    counted = f"{len(account.counted)} of {account.expected}"
    if not account.outcomes:
        counted = "none" if account.is_known else "unknown"
    average = round.merges.kind or "-"
    if average == "lossy" and (depth := wording.mean(round.depths) or 1.0) < 1:
        average = f"{wording.byte_share(depth)} of bytes"
    name, when = run.main_score()
    before = round.mean(name, when)
    after = None if round.is_solo else round.mean(name, "after")
    seconds = _seconds_to_merge(round)
    slowest = max(seconds, key=seconds.__getitem__)
    return {
        "round": str(round.number),
        "to merge": f"{median(seconds.values()):.1f} s",
        "slowest": f"{seconds[slowest]:.1f} s ({wording.printable(slowest)})",
        "counted": counted,
        "arrived": wording.percent(wording.mean(round.merges.arrived)),
        "average": average,
        "merged": wording.size(sum(report.bytes_payload for report in reports)),
        "wasted": wording.size(sum(report.bytes_duplicate for report in reports)),
        "score": wording.number(before) if after is None else wording.change(before, after),
        "model": _describe_models(round.holders),
        "closed by": _describe_counts(Counter(sorted(report.closed_by for report in reports))),
    }


def has_slow_peer(round: RoundHistory) -> bool:
    """Return whether a peer has needed notably longer to merge than the median peer."""
    seconds = _seconds_to_merge(round).values()
    return max(seconds) - median(seconds) >= NOTABLE_DELAY


def has_skipped_rounds(rounds: Sequence[RoundHistory]) -> bool:
    """Return whether a peer has skipped a round to catch up."""
    reports = (report for round in rounds for report in round.reports.values())
    return any(report.next_round > report.round + 1 for report in reports)


def _seconds_to_merge(round: RoundHistory) -> dict[str, float]:
    """Return the time of each peer whose wait ended with this round; if there is none, of all."""
    reports = round.reports
    ended = [label for label, report in reports.items() if not report.is_skipped]
    return {label: reports[label].seconds for label in ended or reports}


def _describe_counts(peers: Counter[str]) -> str:
    """Return the word that all peers have; if they differ, each with its number of peers."""
    if len(peers) == 1:
        return next(iter(peers))
    return ", ".join(f"{word} x{count}" for word, count in peers.items())


def final_cells(run: RunHistory) -> list[dict[str, str]]:
    """Return a further row of ``round_cells`` if peers have taken the others' model at the end."""
    if not any(peer.final for peer in run.peers.values()):
        return []
    final = run.final_round()
    score = wording.number(final.mean(run.main_score()[0], "after"))
    return [{"round": "final", "score": score, "model": _describe_models(final.models)}]


def _describe_models(holders: Counter[str]) -> str:
    """Return the hash of the peers' model; if they differ, each hash with its number of peers."""
    if len(holders) > MAX_HASHES:
        return f"{len(holders)} different"
    if len(holders) > 1:
        return ", ".join(f"{model[:8]} x{count}" for model, count in holders.most_common())
    model = next(iter(holders), "-")[:8]
    return f"{model} all {holders.total()} equal" if holders.total() > 1 else model


def round_accounts(run: RunHistory) -> list[RoundAccount]:
    """Return the account of each round, from the first that a log begins to the last finished."""
    peers = run.peers.values()
    first = min(filter(None, (n for p in peers for n in (p.first_round, *p.reports))), default=0)
    end = max((each.next_round for peer in peers for each in peer.reports.values()), default=0)
    return [run.account(number) for number in range(first, end)]


def counted_cell(peer: PeerHistory, accounts: Sequence[RoundAccount]) -> str:
    """Say in how many rounds a peer's update was merged, out of those in which it owed one."""
    keys = {peer.peer, *peer.ids}
    owed = 0
    merged = 0
    in_part = 0
    for account in accounts:
        outcomes = set(map(account.outcome, keys)) - {Outcome.EXCUSED, Outcome.UNKNOWN}
        owed += bool(outcomes)
        merged += not outcomes.isdisjoint((*IN_AVERAGE, Outcome.LATER))
        in_part += Outcome.IN_PART in outcomes and Outcome.COUNTED not in outcomes
    if not owed:
        return "-"
    note = f" ({in_part} in part)" if in_part else ""
    return f"{merged} of {wording.counted(owed, 'round')}{note}"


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


def rounds_by_member(run: RunHistory) -> list[MemberRounds]:
    """Return the attendance of each member, those without a log last."""
    rounds = round_accounts(run)
    places = {key: place for place, peer in enumerate(run.peers.values()) for key in peer.ids}
    members = {member for each in rounds for member in each.outcomes}
    found = []
    for member in sorted(members, key=lambda key: (places.get(key, len(places)), run.name_of(key))):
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


def attendance_table(members: Sequence[MemberRounds]) -> Table:
    """Return a row for each member; if there are many, those without gaps share one."""
    with_gaps = [each for each in members if each.not_counted or each.counted_late]
    shown = with_gaps if with_gaps and len(members) > MAX_MEMBERS else members
    rows = []
    for each in shown:
        kinds = {"": each.counted, "late: ": each.counted_late, "unknown: ": each.unknown}
        counted = (kind + wording.ranges(rounds) for kind, rounds in kinds.items() if rounds)
        missed = (f"{wording.ranges(rounds)}: {why}" for why, rounds in each.not_counted.items())
        rows.append((each.member, "; ".join(counted) or "none", ", ".join(missed)))
    if len(shown) < len(members):
        rows.append((f"{len(members) - len(shown)} others", "all since they joined", ""))
    heads = ("member", "counted in rounds", "not counted")
    caption = "Each update is listed under the round in which it was trained." if with_gaps else ""
    return Table("Whose update was merged", heads, rows, caption)
