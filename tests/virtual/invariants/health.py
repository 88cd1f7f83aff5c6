"""A swarm in which nothing fails neither idles nor warns."""

import hashlib
import math
from collections.abc import Iterator

from p2pfl_torrent import RoundReport
from p2pfl_torrent.core import user_events as events
from tests.virtual.cases import Case
from tests.virtual.exchanges import Exchange
from tests.virtual.invariants.run import Run
from tests.virtual.sites import Site

LONGEST_PAUSE = 10.0  # seconds
EXTENDED = 1.5  # times the deadline
ROUNDING = 1.0  # seconds, of a printed limit
TIMELY_SHARE = 0.25  # of the deadline; an update that is published later may not arrive in time
FRAGMENT_SHARE = 0.25  # the default
# The topics of the warnings that are true if a site trains too long for the deadline.
OF_STRAGGLERS = {"slow members", "late update", "last round", "rebased updates"}
OF_OTHER_MODELS = {"other model", "other final model"}


def no_relay_is_used(run: Run) -> Iterator[str]:
    if _is_healthy(run) and not run.case.hidden and run.transfers.circuits:
        yield f"sites have requested {run.transfers.circuits} circuits from the relay"


def nobody_idles(run: Run) -> Iterator[str]:
    if _is_healthy(run) and _averages_all_at_once(run.case):
        yield from run.check_exchanges(_check_idling)


def printed_limits_hold(run: Run) -> Iterator[str]:
    if _is_healthy(run):
        yield from run.check_exchanges(_check_limits)


def reports_count_all(run: Run) -> Iterator[str]:
    case = run.case
    if _is_healthy(run) and _averages_all_at_once(case) and case.deadline >= case.longest_run:
        yield from run.check_exchanges(_check_counted)
        for site in run.sites:
            if site.exchanges != site.shared_exchanges:
                yield f"{site.name} has ended a round alone"


def output_is_true(run: Run) -> Iterator[str]:
    if _is_healthy(run):
        for site in run.sites:
            yield from (f"{site.name} {problem}" for problem in _check_output(run, site))


def _is_healthy(run: Run) -> bool:
    return not (run.has_faults or run.case.has_slow_links)


def _averages_all_at_once(case: Case) -> bool:
    """Whether a call of ``exchange`` waits for that round's updates, and no site is left out."""
    return not any(
        map(case.settings.get, ("federate.overlap", "federate.sample", "topology.group_size"))
    )


def _publications(run: Run, round: int) -> list[float]:
    """Return when the sites have ended a round's training, in order; infinite for never."""
    return sorted(
        next((call.began_at for call in site.exchanges if call.round == round), math.inf)
        for site in run.sites
    )


def _quorum_at(run: Run, round: int) -> float:
    """Return when half of the sites have published, without counting handed-in weights."""
    times = _publications(run, round)
    calls = (call for site in run.sites for call in site.exchanges)
    began_at = min((call.ended_at for call in calls if call.round == round - 1), default=0)
    quorum = max(2, math.ceil(len(times) / 2))
    handed_in = sum(_hands_in(site, round) for site in run.sites)
    return max(began_at, times[min(len(times), quorum + handed_in) - 1])


def _hands_in(site: Site, round: int) -> bool:
    rounds = {0, *(call.round for call in site.exchanges)}
    return round in rounds and round - 1 not in rounds


def _check_idling(run: Run, site: Site, call: Exchange) -> Iterator[str]:
    """Once all have published or the deadline is over, a site waits only for weights."""
    deadline = _quorum_at(run, call.round) + EXTENDED * run.case.deadline
    last = max(filter(math.isfinite, _publications(run, call.round)))
    has_all = math.inf not in _publications(run, call.round)
    extension = EXTENDED * run.case.deadline if math.isfinite(run.case.deadline) else 0
    due_at = min(deadline, last if has_all else last + extension)
    pause = max(run.transfers.pauses(max(due_at, call.began_at), call.ended_at), default=0)
    if pause >= LONGEST_PAUSE:
        yield f"exchange has idled for {pause:.0f} s"


def _check_limits(run: Run, site: Site, call: Exchange) -> Iterator[str]:
    """After a printed limit, a site stays in ``exchange`` only while weights move."""
    for when, wait in site.events(events.WaitingForWork, events.WaitingForData):
        if call.began_at <= when < call.ended_at and wait.round == call.round:
            overrun = sum(run.transfers.pauses(when + wait.in_seconds, call.ended_at))
            if overrun > ROUNDING:
                yield f"exchange has waited {overrun:.0f} s beyond its printed limit"


def _check_counted(run: Run, site: Site, call: Exchange) -> Iterator[str]:
    """If no deadline passes, nobody is late, and a site merges all that its mode promises."""
    report = call.report
    if report.late:
        yield "the site is late"
    mode = run.case.settings.get("federate.mode")
    expected = call.neighbours if run.case.has_own_models else {each.id for each in run.sites}
    if mode == "fragment" and report.owners:
        expected = {each for each in expected if _has_fragment(each, site.id, report)}
    if lacking := {*expected, site.id} - set(report.counted):
        yield f"the updates of {', '.join(sorted(lacking))} have not counted"


def _has_straggler(run: Run) -> bool:
    if math.isinf(run.case.deadline):
        return False
    trainings = sorted(run.case.trainings)
    of_quorum = trainings[max(2, math.ceil(len(trainings) / 2)) - 1]
    return trainings[-1] - of_quorum > TIMELY_SHARE * run.case.deadline


def _true_topics(run: Run) -> set[str]:
    """Return the topics on which a warning is true in this run."""
    if not _has_straggler(run):
        return set()
    models = {(call.round, call.model) for each in run.sites for call in each.exchanges}
    has_split = len(models) > len({round for round, _ in models})
    return OF_STRAGGLERS | OF_OTHER_MODELS if has_split else OF_STRAGGLERS


def _check_output(run: Run, site: Site) -> Iterator[str]:
    true_topics = _true_topics(run)
    for _, event in site.events(events.WaitingForAbsent):
        yield f"blames a healthy site: {event}"
    for _, event in site.events(events.MemberChanged):
        if event.change == "dead":
            yield f"declares {event.member} dead"
    for _, warning in site.events(events.WarningIssued):
        if warning.topic not in true_topics:
            yield f"gives a false warning ({warning.topic}): {warning.message}"
    for _, last_line in site.events(events.Participation):
        is_split = last_line.from_other_model and not OF_OTHER_MODELS <= true_topics
        if last_line.cut_off or last_line.silent or is_split:
            yield f"blames a link in its last line: {last_line}"


def _has_fragment(owner: str, receiver: str, report: RoundReport) -> bool:
    """Whether the draw in docs/specs/membership.md gives a receiver any chunk of an update."""
    start = f"fragment 0 {report.round} {owner} {receiver} ".encode()
    chunks = range(report.owners[0].total)
    draws = (hashlib.sha256(start + chunk.to_bytes(4, "big")).digest()[:8] for chunk in chunks)
    return any(int.from_bytes(draw, "big") < FRAGMENT_SHARE * 2**64 for draw in draws)
