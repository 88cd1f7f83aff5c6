"""The first lines of the view: the swarm's round, and an explanation of what it is doing."""

from __future__ import annotations

import time
from collections import Counter, defaultdict

from p2pfl_torrent.runlog.history.run_history import average_kind, count_models
from p2pfl_torrent.runlog.history.site_text import describe_wait, describe_work_left, time_of_day
from p2pfl_torrent.runlog.view.peer_state import current_score
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import BUSY, Cell, Line, justified_line
from p2pfl_torrent.statistics import FAULT_STATES, SiteTable
from p2pfl_torrent.wording import (
    NO_DEADLINE,
    counted,
    describe_average,
    describe_shared,
    number,
    some_of,
)

PHASE_STYLES = {
    "training": "cyan", "exchanging": BUSY, "waiting": "dim", "aggregating": BUSY,
    "downloading": BUSY, "seeding": "green", "left": "green",
    "left early": "yellow", "silent": "red", "stopped": "bold red",
    "failed": "bold red", "killed": "bold red", "gone": "bold red",
}  # fmt: skip
"""Styles of phases; all colours are readable on black and on white."""

PHASE_NAMES = {"aggregating": "averaging", "seeding": "serving", "left": "finished"}
"""Phases that the view calls differently."""

PHASE_EXPLANATIONS = {
    "starting": "The peers load their model and data.",
    "joining": "The peers find each other, and wait until enough of them are there.",
    "training": "Each peer trains on its own data, which never leaves it.",
    "exchanging": "Each peer fetches the others' updates, chunk by chunk.",
    "waiting": "Some peers are still training; the others wait for their updates.",
    "downloading": "Each peer downloads the model that most members have.",
    "aggregating": "Each peer averages the updates into its next model.",
    "seeding": "The rounds are over; late peers can still download updates.",
    "left": "All rounds are over.",
    "silent": "The logs have stood still for a minute.",
}

MODE_EXPLANATIONS = {
    ("reduce", "exchanging"): "Leads average the chunks; each peer fetches the averages.",
    ("reduce", "aggregating"): "Each peer loads the averages as its next model.",
    ("neighbour", "exchanging"): "Each peer fetches its neighbours' updates, chunk by chunk.",
    ("fragment", "exchanging"): "Each peer fetches random chunks of its neighbours' updates.",
}
"""Explanations that differ in a mode."""

GROUP_EXPLANATION = "Each group averages; each peer fetches the total of all."
STOPPED_EXPLANATION = "No peer runs any more, and not all have finished the run."


def phase_name(phase: str) -> str:
    """Return the view's name for a phase."""
    return PHASE_NAMES.get(phase, phase)


def header(swarm: SwarmState, width: int) -> list[Line]:
    """Return the round and the peers' phases, an explanation, and facts of the last round."""
    facts = [Line((text, "dim"))] if (text := _last_round(swarm)) else []
    if (table := swarm.shown_sites) is not None:
        return [*_site_header(swarm, table, width), *facts]
    peers = swarm.peers.values()
    phases = Counter(peer.shown_phase for peer in peers)
    running = Counter(peer.shown_phase for peer in peers if not peer.has_ended) or phases
    [(phase, _)] = running.most_common(1)
    if phase == "waiting" and "exchanging" in running:
        phase = "exchanging"
    left: list[Cell] = [(swarm.name, "bold"), (f"  {_round(swarm)}  ", "bold")]
    for place, each in enumerate(sorted(phases, key=_phase_order)):
        text = phase_name(each) if len(phases) == 1 else f"{phases[each]} {phase_name(each)}"
        left += [(", " if place else "", ""), (text, PHASE_STYLES.get(each, ""))]
    explanation = PHASE_EXPLANATIONS.get(phase, STOPPED_EXPLANATION)
    explanation = MODE_EXPLANATIONS.get((swarm.mode, phase), explanation)
    if phase == "left" and len(phases) > 1:
        explanation = STOPPED_EXPLANATION
    if phase == "exchanging" and swarm.has_groups:
        explanation = GROUP_EXPLANATION
    if len(peers) == 1:
        explanation = explanation.replace(
            STOPPED_EXPLANATION, "This peer has not finished the run."
        )
        explanation = explanation.replace("Each peer", "This peer").replace("The peers", "Peers")
    return [
        justified_line(left, _swarm_summary(swarm), width),
        justified_line([(explanation, "")], [_deadline(swarm)], width),
        *facts,
    ]


def _site_header(swarm: SwarmState, table: SiteTable, width: int) -> list[Line]:
    """Return whose view this is, the round, and for whom that site waits."""
    observer = swarm.observer
    assert observer is not None  # the table is its own
    name = observer.label
    title = f"{table.name}, seen from {name}" if table.name else f"Seen from {name}"
    outlook = "" if observer.ending else describe_work_left(table)
    left = [(f"{title}   {_round(swarm)}   ", "bold"), (outlook, "")]
    if observer.ending and observer.ending != "finished":
        what = "has stopped writing its logs" if observer.ending == "silent" else "has stopped"
        when = time_of_day(table.time, time.time())
        sentence = f"{name} {what}. This is what it knew at {when}.", "bold red"
    elif wait := describe_wait(table, swarm.name_of):
        is_fault = any(row.is_awaited and row.state in FAULT_STATES for row in table.rows)
        sentence = wait, "yellow" if is_fault else ""
    else:
        phase = observer.shown_phase
        explanation = PHASE_EXPLANATIONS.get(phase, "")
        sentence = MODE_EXPLANATIONS.get((swarm.mode, phase), explanation), ""
    return [
        justified_line(left, _swarm_summary(swarm), width),
        justified_line([sentence], [_deadline(swarm)], width),
    ]


def describe_endings(swarm: SwarmState) -> list[str]:
    """Return a sentence for each way in which peers have ended before the end of the run."""
    labels: defaultdict[str, list[str]] = defaultdict(list)
    for peer in swarm.peers.values():
        if peer.is_unfinished:
            round = swarm.ending_round(peer.label)
            when = f"in round {round}" if round else "before round 1"
            why = peer.problem or (peer.stopped if peer.shown_phase == "stopped" else "")
            labels[f"{peer.shown_phase} {when}{why and f' ({why})'}"].append(peer.label)
    return [f"{some_of(peers)}: {ending}" for ending, peers in labels.items()]


def _last_round(swarm: SwarmState) -> str:
    """Describe the last round: whether the models differ, its average, and shared metrics."""
    if (report := swarm.last_report) is None:
        return ""
    reports = swarm.reports_of(report.round)
    models = len(count_models(reports))
    parts = [f"{models} models"] if models > 1 and swarm.has_common_model else []
    kind = average_kind(reports)
    if swarm.choice or kind != "exact":
        parts += describe_average(kind, report.depths)
    parts += describe_shared(report.shared_metrics, report.best_round)
    return f"Round {report.round}: {', '.join(parts)}." if parts else ""


def _round(swarm: SwarmState) -> str:
    if swarm.round == 0 or swarm.total_rounds == 0:
        return counted(swarm.total_rounds, "round") if swarm.total_rounds else ""
    return f"round {min(swarm.round, swarm.total_rounds)} of {swarm.total_rounds}"


def _phase_order(phase: str) -> int:
    """Sort phases in the order of a round, with those of lost peers last."""
    order = list(PHASE_EXPLANATIONS)
    return order.index(phase) if phase in order else len(order)


def _swarm_summary(swarm: SwarmState) -> list[str]:
    """Return the overlay, the mode, the members, the accuracy, and what protects updates."""
    snapshots = [
        peer.snapshot
        for peer in swarm.peers.values()
        if peer.snapshot is not None and not peer.has_ended
    ]
    members = max((len(snapshot.members) for snapshot in snapshots), default=0)
    dead: Counter[str] = Counter(peer for snapshot in snapshots for peer in snapshot.dead)
    # A peer that is cut off declares all others dead, so it takes a majority.
    live = [peer for peer in swarm.peers.values() if 2 * dead[peer.peer] <= len(snapshots)]
    accuracy = None if swarm.lacks_logs else current_score(live, "accuracy")
    settings = {key for peer in swarm.peers.values() for key in peer.settings}
    protections = {"federate.secure_sums": "secure sums", "privacy.noise_multiplier": "noise"}
    parts = [
        swarm.topology,
        swarm.mode and f"mode {'auto' if swarm.choice else swarm.mode}",
        counted(members, "member") if members else "",
        f"{len(dead)} dead" if dead else "",
        f"accuracy {number(accuracy)}" if accuracy is not None else "",
        # A narrow line loses its first parts.
        " with ".join(name for key, name in protections.items() if key in settings),
    ]
    return [part for part in parts if part]


def _deadline(swarm: SwarmState) -> str:
    """Return the time until the round's deadline, if its exchange has begun."""
    deadlines = [
        peer.snapshot.deadline_in
        for peer in swarm.peers.values()
        if peer.snapshot is not None and peer.phase == "exchanging"
        and peer.snapshot.deadline_in is not None
    ]  # fmt: skip
    seconds = min(deadlines, default=NO_DEADLINE)
    return f"closes within {seconds:.0f} s" if seconds < NO_DEADLINE else ""
