"""The first lines of the view: the swarm's round, and an explanation of what it is doing."""

import time
from collections import Counter, defaultdict

from p2pfl_torrent import wording
from p2pfl_torrent.core.membership.site_table import FAULT_STATES
from p2pfl_torrent.core.peer_statistics import SiteTable
from p2pfl_torrent.core.run_length import is_unlimited, round_of
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.tables import describe_wait, describe_work_left
from p2pfl_torrent.runlog.view.drawing import PHASE_NAMES, PHASE_STYLES, Cell, Line, justified_line

HALF_DAY = 43_200  # seconds after which a time of day needs its date
EXPLANATIONS = {
    "starting": "The peers load their model and data.",
    "joining": "The peers find each other, and wait until enough of them are there.",
    "training": "Each peer trains on its own data, which never leaves it.",
    "exchanging": "Each peer fetches the others' updates, chunk by chunk.",
    "waiting": "The round waits for the updates of some peers.",
    "downloading": "Each peer downloads the model that most members have.",
    "aggregating": "Each peer averages the updates into its next model.",
    "seeding": "The rounds are over. Peers stay in case others still need the model.",
    "left": "All rounds are over.",
    "silent": "The logs have stood still for a minute.",
}
"""By phase, in the order of a round."""

MODE_EXPLANATIONS = {
    ("reduce", "exchanging"): "Leads average the chunks; each peer fetches the averages.",
    ("groups", "exchanging"): "Each group averages; each peer fetches the total of all.",
    ("reduce", "aggregating"): "Each peer loads the averages as its next model.",
    ("neighbour", "exchanging"): "Each peer fetches its neighbours' updates, chunk by chunk.",
    ("fragment", "exchanging"): "Each peer fetches random chunks of its neighbours' updates.",
}
PROTECTIONS = {"federate.secure_sums": "secure sums", "privacy.noise_multiplier": "noise"}


def header(run: LiveRun, width: int) -> list[Line]:
    """Return the round and the peers' phases, an explanation, and facts of the last round."""
    if run.lacks_logs and (table := run.site_table()) and (observer := run.observer):
        title, explanation = _seen_from(run, observer, table)
    else:
        title, explanation = _all_peers(run)
    exchanging = (p.snapshot for p in run.peers.values() if p.snapshot and p.phase == "exchanging")
    deadlines = (each.deadline_in for each in exchanging if each.deadline_in is not None)
    seconds = min(deadlines, default=wording.NO_DEADLINE)
    deadline = f"closes within {seconds:.0f} s" if seconds < wording.NO_DEADLINE else ""
    lines = [
        justified_line(title, _summary(run), width),
        justified_line([explanation], [deadline], width),
    ]
    return [*lines, Line((facts, "dim"))] if (facts := _last_round(run)) else lines


def _all_peers(run: LiveRun) -> tuple[list[Cell], Cell]:
    """Return the number of peers in each phase, and an explanation of the most frequent one."""
    peers = run.peers.values()
    phases = Counter(peer.shown_phase for peer in peers)
    running = Counter(peer.shown_phase for peer in peers if not peer.has_ended) or phases
    [(phase, _)] = running.most_common(1)
    title: list[Cell] = [(f"{run.name}  {_round(run)}  ", "bold")]
    for place, each in enumerate(sorted(phases, key=[*EXPLANATIONS, *phases].index)):
        name = PHASE_NAMES.get(each, each)
        text = name if len(phases) == 1 else f"{phases[each]} {name}"
        title += [(", " if place else "", ""), (text, PHASE_STYLES.get(each, ""))]
    explanation = _explain(
        run, "exchanging" if phase == "waiting" and running["exchanging"] else phase
    )
    if not explanation or (phase == "left" and len(phases) > 1):
        explanation = "No peer runs any more, and not all have finished the run."
        explanation = explanation if len(peers) > 1 else "This peer has not finished the run."
    if len(peers) == 1:
        explanation = explanation.replace("Each peer", "This peer").replace("The peers", "Peers")
    return title, (explanation, "")


def _seen_from(run: LiveRun, observer: PeerHistory, table: SiteTable) -> tuple[list[Cell], Cell]:
    """Return whose view this is and the round, and for whom that site waits."""
    name = observer.label
    seen = f"{table.name}, seen from {name}" if table.name else f"Seen from {name}"
    outlook = "" if observer.ending else describe_work_left(table)
    title = [(f"{seen}   {_round(run)}   ", "bold"), (outlook, "")]
    if observer.ending and observer.ending != "finished":
        what = "has stopped writing its logs" if observer.ending == "silent" else "has stopped"
        when = _time_of_day(table.time, time.time())
        return title, (f"{name} {what}. This is what it knew at {when}.", "bold red")
    if wait := describe_wait(table, run.name_of, lambda t: _time_of_day(t, table.time)):
        is_fault = any(row.is_awaited and row.state in FAULT_STATES for row in table.rows)
        return title, (wait, "yellow" if is_fault else "")
    return title, (_explain(run, observer.shown_phase), "")


def _explain(run: LiveRun, phase: str) -> str:
    mode = "groups" if phase == "exchanging" and run.has_groups else run.mode
    return MODE_EXPLANATIONS.get((mode, phase), EXPLANATIONS.get(phase, ""))


def _time_of_day(when: float, now: float) -> str:
    """Return ``18:20`` in this machine's time zone, with the date if it is long before ``now``."""
    form = "%H:%M on %d %b" if now > when + HALF_DAY else "%H:%M"
    return time.strftime(form, time.localtime(when))


def _round(run: LiveRun) -> str:
    if run.total_rounds == 0:
        return ""
    if run.current_round == 0:
        has_no_end = is_unlimited(run.total_rounds)
        return "unlimited rounds" if has_no_end else wording.counted(run.total_rounds, "round")
    current = min(run.current_round, run.total_rounds)
    behind = sum(peer.shown_round < current for peer in run.running_peers)
    return f"round {round_of(current, run.total_rounds)}{f' ({behind} behind)' if behind else ''}"


def _last_round(run: LiveRun) -> str:
    """Describe the last round that is over: its models, its average, and shared metrics."""
    round = run.round(run.last_over)
    if (report := next(iter(round.reports.values()), None)) is None:
        return ""
    parts = (
        [f"{len(round.models)} models"] if len(round.models) > 1 and run.has_common_model else []
    )
    if run.choice or round.merges.kind != "exact":
        parts += wording.describe_average(round.merges.kind, report.depths)
    parts += wording.describe_shared(report.shared_metrics, report.best_round)
    return f"Round {round.number}: {', '.join(parts)}." if parts else ""


def _summary(run: LiveRun) -> list[str]:
    """Return the overlay, the mode, the members, the score, and what protects updates."""
    snapshots = [
        peer.snapshot for peer in run.peers.values() if peer.snapshot and not peer.has_ended
    ]
    members = max((len(snapshot.members) for snapshot in snapshots), default=0)
    dead = {peer for snapshot in snapshots for peer in snapshot.dead}
    parts = [
        run.topology,
        run.mode and f"mode {'auto' if run.choice else run.mode}",
        wording.counted(members, "member") if members else "",
        f"{len(dead)} dead" if dead else "",
        "" if run.lacks_logs else _score(run),
        # A narrow line loses its first parts.
        " with ".join(name for key, name in PROTECTIONS.items() if run.setting(key)),
    ]
    return [part for part in parts if part]


def _score(run: LiveRun) -> str:
    """Return the first score of the latest models, which is a mean if the peers' scores differ."""
    for name in run.score_names[:1]:
        if round := run.latest_scored(name):
            is_mean = len(set(map(wording.number, round.scores(name, "after").values()))) > 1
            return f"{'mean ' if is_mean else ''}{name} {wording.number(round.mean(name, 'after'))}"
    return ""


def describe_endings(run: LiveRun) -> list[str]:
    """Return a sentence for each way in which peers have ended before the end of the run."""
    labels: defaultdict[str, list[str]] = defaultdict(list)
    for peer in run.peers.values():
        if peer.is_unfinished:
            round = run.ending_round(peer.label)
            when = f"in round {round}" if round else "before round 1"
            why = peer.problem or (peer.stopped if peer.shown_phase == "stopped" else "")
            labels[f"{peer.shown_phase} {when}{why and f' ({why})'}"].append(peer.label)
    return [f"{wording.some_of(peers)}: {ending}" for ending, peers in labels.items()]
