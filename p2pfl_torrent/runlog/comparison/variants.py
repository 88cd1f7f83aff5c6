"""Compares runs: groups those that differ only in their seed, and summarises each round."""

import math
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean, stdev

from p2pfl_torrent.core.parsing.user_input import repair_text
from p2pfl_torrent.runlog.fleet_files import NoRunError, read_run, read_varied
from p2pfl_torrent.runlog.history.fleet import (
    ALONE,
    FEDERATED,
    POOLED,
    SERVER,
    describe_congestion,
    describe_simulated_time,
)
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_costs import (
    SERVER_FILE,
    RoundCosts,
    ServerCosts,
    final_seconds,
    round_costs,
)
from p2pfl_torrent.runlog.history.round_history import RoundHistory, direction, score
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.log_reader import read_json
from p2pfl_torrent.runlog.run_origin import RunOrigin, describe_mixture, read_origin
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.wording import counted, mean, ranges

SECONDS = "seconds"
BYTES = "bytes"
ALL_BYTES = "all bytes"
COMPLETENESS = "completeness"
MEASURES = (SECONDS, BYTES, ALL_BYTES, COMPLETENESS)
"""Names of a round's values beside its scores. Every round has the first two."""

ROUND = "round"
ALL_SEEDS = "all seeds"
TRAINING_LOSS = "training loss"
MAX_PAIRED = 4  # most variants that are all compared with each other

UNLIKE_TIMES = (
    "Times are medians: a round counts as over when half of the devices have finished it. The "
    "server's rounds wait for all devices, but in a swarm, a slow device may finish much later."
)


@dataclass(frozen=True, slots=True)
class SiteResult:
    """A site's scores after its last round, and its data as in ``RoundReport``."""

    scores: Mapping[str, float]
    num_samples: int
    test_samples: int
    test_checksum: int


@dataclass(frozen=True, slots=True)
class RunCurve:
    """The course of one run.

    Attributes:
        rounds: each round's values. Scores are the peers' means; seconds and bytes count from the
            start of round 1. If peers keep models of their own, it has ``extreme_names`` too.
        is_complete: whether a peer has finished the run.
        source: the name of its sweep, or else its own.
        training, fleet: ``training`` and ``settings`` of its ``FleetFile``.
        sites: the results of the peers that have finished the last round.
        peer_ids: by the peers' labels.
        varied: its values of the names that its sweep has varied.
        arrived: the mean ``RoundReport.arrived`` of all peers and rounds.
        final: the scores of the models with which the peers have ended, and the seconds until the
            median peer had its model. None if they are those of the last round.
        method: says how its costs were computed, if they are those of a server.
        congestion: as in ``FleetFile``.
    """

    name: str
    seed: int | None
    settings: Mapping[str, str]
    rounds: Mapping[int, Mapping[str, float]]
    is_complete: bool
    source: str
    training: str
    fleet: Mapping[str, str]
    sites: Mapping[str, SiteResult]
    peer_ids: Mapping[str, str] = field(default_factory=dict)
    varied: Mapping[str, str] = field(default_factory=dict)
    arrived: float | None = None
    origin: RunOrigin | None = None
    method: str = ""
    congestion: str = ""
    final: Mapping[str, float] | None = None

    @property
    def result(self) -> Mapping[str, float]:
        """The values of its last round, but with the scores and the time of its final model."""
        last = self.rounds[max(self.rounds)]
        measures = {name: last[name] for name in last if name in MEASURES}
        return last if self.final is None else {**measures, **self.final}

    @property
    def is_baseline(self) -> bool:
        """Whether a sweep has derived it from a federated run."""
        return self.training in (ALONE, POOLED, SERVER)

    @property
    def sends_nothing(self) -> bool:
        """Whether its exchange is switched off."""
        is_off = self.settings.get("bittorrent.enable", "").lower() == "false"
        return is_off or self.training in (ALONE, POOLED)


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
    """Runs with equal settings. ``differences`` lists those in which they differ from others."""

    label: str
    runs: Sequence[RunCurve]
    differences: str

    def by_round(self, name: str) -> dict[int, Spread]:
        """Return a value in each round, over the runs that have it."""
        found: dict[int, list[float]] = {}
        for run in self.runs:
            for number, values in run.rounds.items():
                if name in values:
                    found.setdefault(number, []).append(values[name])
        return {number: Spread.of(found[number]) for number in sorted(found)}

    def at_end(self, name: str) -> Spread | None:
        """Return a value of each run's result; None if no run has it."""
        values = [run.result[name] for run in self.runs if name in run.result]
        return Spread.of(values) if values else None

    def minus(self, other: Variant, name: str) -> list[float]:
        """Return by how much a value of its results exceeds another variant's, for each seed."""
        theirs = {run.seed: run.result for run in other.runs}
        pairs = ((r.result, theirs.get(r.seed, {})) for r in self.runs if r.seed is not None)
        return [own[name] - base[name] for own, base in pairs if name in own and name in base]


@dataclass(frozen=True, slots=True)
class Comparison:
    """The variants, the names of their scores, and sentences on what is missing."""

    variants: Sequence[Variant]
    scores: Sequence[str]
    notes: Sequence[str]

    @property
    def runs(self) -> list[RunCurve]:
        """The runs of all variants."""
        return [run for variant in self.variants for run in variant.runs]

    @property
    def traffic(self) -> str:
        """The bytes for plots and targets: ``ALL_BYTES`` if every run has them, else ``BYTES``."""
        rounds = (values for run in self.runs for values in run.rounds.values())
        return ALL_BYTES if all(ALL_BYTES in values for values in rounds) else BYTES

    @property
    def extremes(self) -> list[str]:
        """The ``extreme_names`` of the scores, as far as the runs have them."""
        names = (name for score in self.scores for name in extreme_names(score))
        return [name for name in names if any(each.by_round(name) for each in self.variants)]

    @property
    def pairs(self) -> list[tuple[Variant, Variant]]:
        """The finished variants to compare: each with all earlier ones or, of many, the first."""
        finished = [variant for variant in self.variants if variant.runs[0].is_complete]
        bases = finished if len(finished) <= MAX_PAIRED else finished[:1]
        return [(each, base) for n, base in enumerate(bases) for each in finished[n + 1 :]]

    @property
    def headline(self) -> str:
        """The comparison in one sentence."""
        return f"{counted(len(self.runs), 'run')} of {counted(len(self.variants), 'variant')}."


def extreme_names(score: str) -> tuple[str, str]:
    """Return the names of the worst and the best peer's score, or of the lowest and the highest."""
    worst, best = ("worst", "best") if direction(score) else ("lowest", "highest")
    return f"{score} of the {worst} peer", f"{score} of the {best} peer"


def compare_runs(
    directories: Sequence[Path], sweeps: Mapping[Path, str] | None = None
) -> Comparison:
    """Read and compare runs. An unfinished run is a variant of its own, so that it skews no mean.

    Args:
        sweeps: the name of the sweep, for each directory that is part of one.

    Raises:
        RunLogError: a log cannot be read, or no run has finished a round.
    """
    runs = []
    notes = []
    sweeps = sweeps or {}
    varied = {sweep: read_varied(sweep) for sweep in set(sweeps.values())}
    names = [path.name for path in directories]
    for path in directories:
        name = repair_text(path.name if names.count(path.name) == 1 else str(path))
        try:
            run = _read_curve(path, name, sweeps.get(path, name))
            runs.append(replace(run, varied=varied.get(run.source, {}).get(path.name, {})))
        except NoRunError:
            notes.append(f"{name} is left out: it has not finished a round.")
    if not runs:
        raise NoRunError("None of these runs has finished a round, so there is nothing to compare.")
    found = dict.fromkeys(name for run in runs for values in run.rounds.values() for name in values)
    extremes = {extreme for name in found for extreme in extreme_names(name)}
    scores = [name for name in found if name not in (*MEASURES, *extremes)]
    if not scores:
        notes.append(
            "The runs have no scores: pass evaluate= to attach, join, Peer or the callback."
        )
    if seeds := _seeds_with_other_keys(runs):
        notes.append(
            f"Runs with the same seed ({ranges(seeds)}) had other graphs and leads, since their "
            "peers had other keys. Differences between them may come from that."
        )
    notes += describe_mixture([run.origin for run in runs])
    notes += _simulated_times(runs)
    notes += filter(None, [describe_congestion(run.congestion for run in runs)])
    notes += dict.fromkeys(run.method for run in runs if run.method)
    # A server has no graph, mode or deadline, which would otherwise be listed as differences.
    servers = [run for run in runs if run.training == SERVER]
    notes += [UNLIKE_TIMES] if 0 < len(servers) < len(runs) else []
    swarms = _group([run for run in runs if run.training != SERVER])
    if servers and len(swarms) == 1 and swarms[0].label == ALL_SEEDS:
        swarms = [replace(swarms[0], label=FEDERATED)]
    return Comparison([*swarms, *_group(servers)], scores, notes)


def _simulated_times(runs: Sequence[RunCurve]) -> list[str]:
    """Return a note if some runs were on virtual time."""
    sentences = {describe_simulated_time(run.fleet) for run in runs}
    if len(sentences) == 1:
        return list(filter(None, sentences))
    return [
        "Runs on the back end virtual have simulated times, with the step_time in their settings."
    ]


def _seeds_with_other_keys(runs: Sequence[RunCurve]) -> set[int]:
    """Return the seeds in whose federated runs a peer did not always have the same PeerId."""
    first: dict[tuple[int, str], str] = {}
    seeds = set()
    for run in runs:
        if run.seed is None or run.is_baseline:
            continue
        for label, peer_id in run.peer_ids.items():
            if first.setdefault((run.seed, label), peer_id) != peer_id:
                seeds.add(run.seed)
    return seeds


def _read_curve(directory: Path, name: str, source: str) -> RunCurve:
    fleet = read_run(directory)
    run = load_run(directory)
    server = read_json(directory / SERVER_FILE, ServerCosts)
    if not run.rounds() or (fleet.training == SERVER and not server):
        raise NoRunError(f"{name} has not finished a round.")
    keys = {f"score {n}" if n in MEASURES else n: (n, "after") for n in run.score_names}
    keys |= {f"shared {n}": (n, "shared") for n in run.shared_names}
    keys |= {} if "loss" in keys else {TRAINING_LOSS: ("loss", "training")}
    costs = server.rounds if server else round_costs(run)
    rounds = {
        each.number: _values(run, each, keys) | _measures(run, each, costs[each.number])
        for each in run.rounds()
    }
    peers = run.peers.values()
    settings = {**next((p.joined.settings for p in peers if p.peer), {}), **fleet.settings}
    for key in ("swarm.seed", "topology.members"):  # these differ among the runs of a variant
        settings.pop(key, None)
    is_complete = any(peer.stopped == "finished" for peer in peers)
    sites = {
        peer.label: _site_result(peer, keys)
        for peer in peers
        # A site that trains alone may stop when it likes.
        if peer.reports and (fleet.training in (ALONE, POOLED) or peer.model_round >= max(rounds))
    }
    final = _values(run, run.final_round(), keys)
    if not server and (seconds := final_seconds(run)) is not None:
        final[SECONDS] = seconds
    return RunCurve(
        name, fleet.seed, settings, rounds, is_complete, source, fleet.training, fleet.settings,
        sites, {peer.label: peer.peer for peer in peers if peer.peer},
        arrived=mean(share for each in run.rounds() for share in each.merges.arrived),
        origin=read_origin(directory), method=server.method if server else "",
        congestion=fleet.congestion, final=final,
    )  # fmt: skip


def _values(
    run: RunHistory, round: RoundHistory, keys: Mapping[str, tuple[str, str]]
) -> dict[str, float]:
    """Return a round's mean scores, and their ``extreme_names`` if peers have their own models."""
    values = {}
    for name, key in keys.items():
        if (value := round.mean(*key)) is None:
            continue
        values[name] = value
        if key[1] == "after" and not run.has_common_model and not run.trains_alone:
            scores = round.scores(*key).values()
            known = sorted((n for n in scores if not math.isnan(n)), reverse=direction(name) < 0)
            ranked = [math.nan] * (len(scores) - len(known)) + known  # a diverged peer is the worst
            values.update(zip(extreme_names(name), (ranked[0], ranked[-1]), strict=True))
    return values


def _site_result(peer: PeerHistory, keys: Mapping[str, tuple[str, str]]) -> SiteResult:
    last = peer.reports[max(peer.reports)]
    scored = peer.final.report if peer.final else peer.carried.get(last.round, last)
    values = {name: score(scored, *key) for name, key in keys.items() if key[1] != "shared"}
    scores = {name: value for name, value in values.items() if value is not None}
    return SiteResult(scores, last.num_samples, last.test_samples, last.test_checksum)


def _measures(run: RunHistory, round: RoundHistory, costs: RoundCosts) -> dict[str, float]:
    """Return those of a round's ``MEASURES`` that are known."""
    values = {
        SECONDS: costs.seconds,
        BYTES: costs.chunk_bytes,
        ALL_BYTES: 0 if run.trains_alone else costs.all_bytes,
        COMPLETENESS: mean(round.merges.arrived),
    }
    return {name: value for name, value in values.items() if value is not None}


def _group(runs: Sequence[RunCurve]) -> list[Variant]:
    # A baseline's peers log the settings for plain training, which are no difference to list.
    federated = [run for run in runs if not run.is_baseline]
    runs = [
        replace(
            run, settings=next((f.settings for f in federated if f.fleet == run.fleet), run.fleet)
        )
        if run.is_baseline
        else run
        for run in runs
    ]
    differences = _differences({run.name: run.settings for run in runs})
    are_seeds = len({(run.seed, run.training) for run in runs}) == len(runs)
    groups: dict[tuple[str, ...], list[RunCurve]] = {}
    for run in runs:
        apart = "" if differences[run.name] or are_seeds else run.source
        apart = apart if run.is_complete else run.name
        groups.setdefault((run.training, differences[run.name], apart), []).append(run)
    return [
        Variant(_label(members, runs), members, differences[members[0].name])
        for members in groups.values()
    ]


def _label(members: Sequence[RunCurve], runs: Sequence[RunCurve]) -> str:
    """Name a variant after its run or sweep, and after settings where that is not enough."""
    first, name = members[0], ""
    if all(run.source == first.source for run in members):
        siblings = [run for run in runs if run.source == first.source]
        name, runs = first.source if len(siblings) < len(runs) else "", siblings
    label = ", ".join(filter(None, [name, first.training, _short_differences(runs)[first.name]]))
    if first.is_complete:
        return label or ALL_SEEDS
    return (
        f"{label} ({first.name}, unfinished)"
        if label not in ("", first.name)
        else f"{first.name} (unfinished)"
    )


def _short_differences(runs: Sequence[RunCurve]) -> dict[str, str]:
    """Return ``_differences`` in the words of ``--vary``, if these tell the same runs apart."""
    full = _differences({run.name: run.settings for run in runs})
    typed = _differences({run.name: run.varied for run in runs}, is_sorted=False)
    pairs = {(full[name], typed[name]) for name in full}
    is_enough = len(pairs) == len(set(typed.values())) == len(set(full.values()))
    return typed if is_enough and len({tuple(run.varied) for run in runs}) == 1 else full


def _differences(
    settings: Mapping[str, Mapping[str, str]], *, is_sorted: bool = True
) -> dict[str, str]:
    """Return the settings in which runs differ as a text. Both mappings are by the runs' names."""
    texts: dict[str, list[str]] = {name: [] for name in settings}
    keys = dict.fromkeys(key for each in settings.values() for key in each)
    for key in sorted(keys) if is_sorted else keys:
        values = {name: each.get(key, "unset") for name, each in settings.items()}
        # The counts of devices say enough about a device that only some fleets have.
        if len(set(values.values())) > 1 and not _is_of_absent_device(key, settings.values()):
            folders = [posixpath.dirname(each) for each in values.values() if each.startswith("/")]
            common = f"{posixpath.commonpath(folders)}/" if folders else ""
            for name, value in values.items():
                texts[name].append(f"{key}={value.removeprefix(common)}")
    return {name: ", ".join(parts) for name, parts in texts.items()}


def _is_of_absent_device(key: str, settings: Iterable[Mapping[str, str]]) -> bool:
    """Return whether a key describes a device, and is the same in all runs with that device."""
    if not key.startswith("profiles."):
        return False
    count = f"devices.{key.split('.')[1]}"
    return len({each.get(key) for each in settings if count in each}) == 1
