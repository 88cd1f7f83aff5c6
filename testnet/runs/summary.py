"""The results of a fleet, as tables and as JSON: its rounds, peers and faults."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_history import RoundHistory, has_scores, score
from p2pfl_torrent.runlog.history.tables import counted_cell, round_accounts
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from p2pfl_torrent.statistics import RoundReport
from p2pfl_torrent.wording import counted, describe_equal_rows, mean, named, number, printable
from testnet.faults.fleet_faults import FaultRecord
from testnet.plans.plan import Plan
from testnet.processes.resource_limits import LimitCheck
from testnet.runs.simulation_summary import SimulationSummary

MANY = 40  # in a larger fleet, only peers that did not finish have a line in the table


@dataclass(slots=True)
class RunOutcome:
    """The outcome of a run.

    Attributes:
        exit_codes: exit codes of the peers that have ended; None if unknown.
        killed: peers that a fault has killed, also if they were started again.
        problem: why the whole run ended early; "" if it did not.
        limits: limits of each peer, read back after each of its starts.
        may_end_early: whether a peer may finish before the last round, as a user's program may.
        without_gpu: peers that have a share of a GPU, but have found none.
        simulation: None unless the run's time is simulated.
    """

    seconds: float = 0.0
    exit_codes: dict[str, int | None] = field(default_factory=dict)
    killed: frozenset[str] = frozenset()
    problem: str = ""
    limits: list[LimitCheck] = field(default_factory=list)
    may_end_early: bool = False
    without_gpu: list[str] = field(default_factory=list)
    simulation: SimulationSummary | None = None

    def wrong_limits(self) -> dict[str, str]:
        """Return a sentence for each peer whose limits differ from the plan."""
        found: dict[str, str] = {}
        for each in self.limits:
            if each.wrong:
                found.setdefault(each.place, each.wrong[0])
        return found

    def finished(self, peer: PeerHistory, rounds: int) -> bool:
        """Return whether a peer has done all rounds and exited with code 0."""
        last = peer.last_report
        is_done = self.may_end_early or (last is not None and last.next_round > rounds)
        return self.exit_codes.get(peer.label) == 0 and is_done and not peer.problem


def failure_reason(state: LiveRun, outcome: RunOutcome) -> str | None:
    """Return a sentence that says why a run has failed; None if it has not.

    It has if a peer did not finish although no fault had killed it, or if limits differ from the
    plan.
    """
    if outcome.problem:
        return outcome.problem
    lost = [
        peer
        for peer in state.peers.values()
        if peer.label not in outcome.killed and not outcome.finished(peer, state.total_rounds)
    ]
    if not lost:
        return _first_and_count(list(outcome.wrong_limits().values())) or None
    why = f" ({lost[0].problem})" if lost[0].problem else ""
    more = f" and {len(lost) - 1} more" if len(lost) > 1 else ""
    return f"{lost[0].label}{more} did not finish{why.rstrip('.')}."


def run_summary(
    state: LiveRun,
    plan: Plan,
    outcome: RunOutcome,
    faults: Sequence[FaultRecord],
    links: Sequence[Any] = (),
) -> dict[str, Any]:
    """Return the run's summary for JSON."""
    return {
        "run": plan.run,
        "fleet": plan.fleet,
        "backend": plan.backend,
        "seed": plan.seed,
        "shaping": plan.shaping,
        "congestion": plan.congestion,
        "not_enforced": plan.not_enforced,
        "peers": len(plan.peers),
        "seconds": outcome.seconds,
        "problem": failure_reason(state, outcome) or "",
        "links": links,
        "links_planned": len(plan.peers) if plan.shaping != "none" else 0,
        "limits": outcome.limits,
        "without_gpu": outcome.without_gpu,
        "rounds": list(map(_round, state.rounds())),
        "by_peer": [_peer(state, outcome, peer) for peer in state.peers.values()],
        "faults": faults,
        **({"simulation": outcome.simulation} if outcome.simulation else {}),
    }


def _round(round: RoundHistory) -> dict[str, Any]:
    """Summarise a round. Its time is that of the slowest peer, from training to the aggregate."""
    by_peer = round.reports
    reports = [report for report in by_peer.values() if not report.solo] or list(by_peer.values())
    models = round.models or Counter(report.model_hash for report in reports)
    scored = list(round.scored.values())
    arrived = round.merges.arrived or [0.0]
    return {
        "round": round.number,
        "peers": len(reports),
        "seconds": max(r.metrics.get("train_seconds", 0.0) + r.seconds for r in reports),
        "exchange_seconds": max(r.seconds for r in reports),
        "completeness": mean(arrived),
        "least_completeness": min(arrived),
        "viable": sum(r.viable for r in reports),
        "bytes_payload": sum(r.bytes_payload for r in reports),
        "bytes_duplicate": sum(r.bytes_duplicate for r in reports),
        "hashes_equal": len(models) == 1,
        "scores": _mean_scores([report for report in scored if not report.solo] or scored),
        "models": dict(models.most_common()),
        "closed_by": dict(Counter(report.closed_by for report in reports)),
        "solo": [label for label, report in by_peer.items() if report.solo],
        "late": [label for label, report in by_peer.items() if report.late],
    }


def _mean_scores(reports: Sequence[RoundReport]) -> dict[str, float | None]:
    """Return the peers' mean of each score of the merged model; without one, of their own."""
    scores = [report.scores("after") for report in reports]
    if not any(scores):
        scores = [report.scores("before") for report in reports]
    names = dict.fromkeys(name for each in scores for name in each)
    return {name: mean(each.get(name) for each in scores) for name in names}


def _peer(state: LiveRun, outcome: RunOutcome, peer: PeerHistory) -> dict[str, Any]:
    last = peer.last_report
    return {
        "peer": peer.label,
        "peer_id": peer.peer,
        "device": peer.seat.device,
        "finished": outcome.finished(peer, state.total_rounds),
        "killed": peer.label in outcome.killed,
        "exit": outcome.exit_codes.get(peer.label),
        "problem": peer.problem,
        "rounds": sorted(peer.reports),
        "completeness": {n: report.arrived or 0.0 for n, report in peer.reports.items()},
        "accuracy": peer.last_scored.accuracy_after if peer.last_scored else None,
        "model_hash": last.model_hash if last is not None else "",
    }


def print_results(
    console: Console, state: LiveRun, outcome: RunOutcome, faults: Sequence[FaultRecord]
) -> None:
    """Print the rounds, the peers, the number of faults, and limits that were not enforced."""
    if state.last_report is not None:
        console.print(rounds_table(state))
        console.print()
    console.print(_peers(state, outcome))
    if faults:
        refused = sum(not record.ok for record in faults)
        applied = len(faults) - refused
        text = f"{counted(applied, 'fault')} {'was' if applied == 1 else 'were'} applied"
        console.print(f"{text}, {refused} failed" if refused else text)
    for sentence in _limit_sentences(outcome):
        console.print(sentence, markup=False, soft_wrap=True)


def describe_missing_gpus(peers: Sequence[str]) -> str:
    """Return a sentence about peers that have found no GPU for their shares."""
    return (
        f"{named(peers)} found no GPU despite having a share of one, and could use only the CPU. "
        "Check that torch is built for CUDA, and that `nvidia-smi` works where the peers run."
    )


def _limit_sentences(outcome: RunOutcome) -> Iterator[str]:
    if outcome.without_gpu:
        yield describe_missing_gpus(outcome.without_gpu)
    if wrong := outcome.wrong_limits():
        yield f"Limits differ from the plan: {_first_and_count(list(wrong.values()))}"
    if unheld := {each.place: each.unheld for each in outcome.limits if each.unheld}:
        why = next(iter(unheld.values()))
        whose = "peer ran without the limits of its device"
        if len(unheld) > 1:
            whose = "peers ran without the limits of their devices"
        yield f"{len(unheld)} {whose}: {why}"


def _first_and_count(sentences: Sequence[str]) -> str:
    """Return the first sentence, and for how many more peers there is one."""
    more = f", and {len(sentences) - 1} more like it." if len(sentences) > 1 else ""
    first = "".join(sentences[:1])
    return first.rstrip(".") + more if more else first


def _peers(state: LiveRun, outcome: RunOutcome) -> Table | Text:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("device", no_wrap=True)
    table.add_column("peer", no_wrap=True)
    finals = {label: peer.last_scored or peer.last_report for label, peer in state.peers.items()}
    name, when = state.main_score()
    shown = [name] if state.score_names or state.means(name, when) else []
    accounts = round_accounts(state)
    table.add_column("rounds" if state.trains_alone else "counted in", no_wrap=True)
    for head in shown:
        table.add_column(Text(printable(head)), justify="right", no_wrap=True)
    table.add_column("end", overflow="fold")
    many, unlimited = len(state.peers) > MANY, outcome.wrong_limits()
    for label, peer in state.peers.items():
        well = outcome.finished(peer, state.total_rounds)
        if many and well and label not in unlimited:
            continue
        table.add_row(
            peer.seat.device,
            label,
            str(len(peer.reports)) if state.trains_alone else counted_cell(peer, accounts),
            *(_final_score(finals[label], name, when) for name in shown),
            _finished_text(label in unlimited) if well else _end_text(peer, outcome),
        )
    if many:
        done = sum(outcome.finished(p, state.total_rounds) for p in state.peers.values())
        table.add_row("", f"{done} peers", "", *("" for _ in shown), Text("finished", "green"))
    without_device = table.columns[1:]
    heads = [str(column.header) for column in without_device]
    rows = list(zip(*(map(str, column.cells) for column in without_device), strict=True))
    sentence = "" if many else describe_equal_rows(heads, rows)
    return Text(sentence) if sentence else table


def _final_score(report: RoundReport | None, name: str, when: str) -> str:
    if report is None:
        return "-"
    after = score(report, name, "after")
    is_of_discarded_model = report.attested and has_scores(report)
    if after is None and not is_of_discarded_model:
        return number(score(report, name, when))
    return number(after)


def _finished_text(unlimited: bool) -> Text:
    if unlimited:
        return Text("finished, with other limits", "yellow")
    return Text("finished", "green")


def _end_text(peer: PeerHistory, outcome: RunOutcome) -> Text:
    if peer.phase == "killed":
        return Text("killed by a fault", "yellow")
    style = "yellow" if peer.label in outcome.killed else "red"
    return Text(peer.problem or f"stopped while {peer.phase}", style)
