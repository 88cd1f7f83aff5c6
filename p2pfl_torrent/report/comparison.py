"""Compares runs: groups those that differ only in their seed, and summarises each round."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median, stdev

from p2pfl_torrent.core.user_input import repair_text
from p2pfl_torrent.fleetlog import NoRunError, read_run
from p2pfl_torrent.report.load_run import load_run
from p2pfl_torrent.report.run_summary import RunSummary
from p2pfl_torrent.wording import counted

SECONDS, BYTES = "seconds", "bytes"
"""Names of the values that every round has, beside its scores."""


@dataclass(frozen=True, slots=True)
class RunCurve:
    """The course of one run.

    Attributes:
        rounds: each round's values. Scores are the peers' means; seconds and bytes count from the
            start of round 1.
        is_complete: whether a peer has finished the run.
    """

    name: str
    seed: int | None
    settings: Mapping[str, str]
    rounds: Mapping[int, Mapping[str, float]]
    is_complete: bool


@dataclass(frozen=True, slots=True)
class Spread:
    """A value over several runs. ``deviation`` is that of a sample, and None for a single run."""

    runs: int
    mean: float
    deviation: float | None
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Summarise values. If a run has diverged, the summary is not a number."""
        if not all(map(math.isfinite, values)):
            return cls(len(values), math.nan, None, math.nan, math.nan)
        deviation = stdev(values) if len(values) > 1 else None
        return cls(len(values), fmean(values), deviation, min(values), max(values))


@dataclass(frozen=True, slots=True)
class Variant:
    """Runs with equal settings, named after the settings in which they differ from the others."""

    label: str
    runs: Sequence[RunCurve]

    def by_round(self, name: str) -> dict[int, Spread]:
        """Return a value in each round, over the runs that have it."""
        found: dict[int, list[float]] = {}
        for run in self.runs:
            for number, values in run.rounds.items():
                if name in values:
                    found.setdefault(number, []).append(values[name])
        return {number: Spread.of(found[number]) for number in sorted(found)}

    def at_end(self, name: str) -> Spread | None:
        """Return a value after each run's last round; None if no run has it."""
        last = [run.rounds[max(run.rounds)] for run in self.runs]
        values = [each[name] for each in last if name in each]
        return Spread.of(values) if values else None


@dataclass(frozen=True, slots=True)
class Comparison:
    """The variants, the names of their scores, and sentences on what is missing."""

    variants: Sequence[Variant]
    scores: Sequence[str]
    notes: Sequence[str]

    @property
    def headline(self) -> str:
        """The comparison in one sentence."""
        runs = sum(len(variant.runs) for variant in self.variants)
        return f"{counted(runs, 'run')} of {counted(len(self.variants), 'variant')}."


def compare_runs(directories: Sequence[Path]) -> Comparison:
    """Read and compare runs. An unfinished run is a variant of its own, so that it skews no mean.

    Raises:
        RunLogError: a log cannot be read, or no run has finished a round.
    """
    runs, notes = [], []
    names = [path.name for path in directories]
    for path in directories:
        name = repair_text(path.name if names.count(path.name) == 1 else str(path))
        try:
            runs.append(_read_curve(path, name))
        except NoRunError:
            notes.append(f"{name} is left out: it has not finished a round.")
    if not runs:
        raise NoRunError("None of these runs has finished a round, so there is nothing to compare.")
    found = (name for run in runs for values in run.rounds.values() for name in values)
    scores = [name for name in dict.fromkeys(found) if name not in (SECONDS, BYTES)]
    if not scores:
        notes.append("The runs have no scores: pass evaluate= to join, Peer or the callback.")
    return Comparison(_group(runs), scores, notes)


def _read_curve(directory: Path, name: str) -> RunCurve:
    fleet, run = read_run(directory), load_run(directory)
    rounds = dict(_costs(run))
    if not rounds:
        raise NoRunError(f"{name} has not finished a round.")
    scores = {what: run.means(f"{what}_after") for what in run.score_names()}
    scores |= {f"shared {what}": run.means(f"{what}_shared") for what in run.shared_names()}
    if "loss" not in scores:
        scores["training loss"] = run.means("loss_before")
    for what, means in scores.items():
        for number, value in means.items():
            rounds[number][f"score {what}" if what in (SECONDS, BYTES) else what] = value
    peers = run.peers.values()
    settings = {**next((peer.settings for peer in peers if peer.joined), {}), **fleet.settings}
    for key in ("swarm.seed", "topology.members"):  # these differ among the runs of a variant
        settings.pop(key, None)
    is_complete = any(peer.stopped and peer.stopped[1] == "finished" for peer in peers)
    return RunCurve(name, fleet.seed, settings, rounds, is_complete)


def _costs(run: RunSummary) -> Iterator[tuple[int, dict[str, float]]]:
    """Yield the seconds and received bytes until the end of each round.

    Times are the peers' medians, so that a single wrong clock or late peer does not move them.
    """
    began, received = 0.0, 0
    for number, by_peer in run.rounds():
        began = began or median(done.phase_times[0] for done in by_peer.values())
        ended = median(done.ended for done in by_peer.values())
        reports = [done.report for done in by_peer.values()]
        received += sum(report.bytes_payload + report.bytes_duplicate for report in reports)
        yield number, {SECONDS: ended - began, BYTES: received}


def _group(runs: Sequence[RunCurve]) -> list[Variant]:
    keys = sorted({key for run in runs for key in run.settings})
    differing = [key for key in keys if len({run.settings.get(key) for run in runs}) > 1]
    # The counts of devices say enough about a device that only some fleets have.
    differing = [key for key in differing if not _is_of_absent_device(key, runs)]
    are_seeds = len({run.seed for run in runs}) == len(runs)
    groups: dict[str, list[RunCurve]] = {}
    for run in runs:
        label = ", ".join(f"{key}={run.settings.get(key, 'unset')}" for key in differing)
        label = label or ("all seeds" if are_seeds else run.name)
        if not run.is_complete:
            label += f" ({run.name}, unfinished)"
        groups.setdefault(label, []).append(run)
    return [Variant(label, members) for label, members in groups.items()]


def _is_of_absent_device(key: str, runs: Sequence[RunCurve]) -> bool:
    """Return whether a key describes a device, and is the same in all runs with that device."""
    if not key.startswith("profiles."):
        return False
    count = f"devices.{key.split('.')[1]}"
    return len({run.settings.get(key) for run in runs if count in run.settings}) == 1
