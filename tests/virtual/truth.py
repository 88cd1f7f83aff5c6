"""Records what has really happened in a run, beside the sites' own logs.

``python -m tests.virtual.truth FOLDER`` serves cases as ``runner.py`` does. Each run writes a run
directory for each site into the folder, and its facts into ``facts.jsonl``. The facts about a model
come from the ledger's marks in its weights, and those about a link from the simulated network.
"""

import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np

from tests.virtual.ledger import STEP, Ledger, Weights
from tests.virtual.runner import serve
from tests.virtual.timeline import PROCESS

FACTS = "facts.jsonl"
SNAPSHOTS = "snapshots.jsonl"  # all statistics of a site, of which a real log keeps only the last
FULL_SHARE = 0.8  # of a second, for which a full link is busy
LEAST_SHARE = 0.003  # of a training; secure sums round by less, and no site has less weight


class Update(msgspec.Struct, tag=True):
    """A site has published an update under one of its keys."""

    site: str
    peer: str
    round: int


class Model(msgspec.Struct, tag=True):
    """A site holds the result of a round.

    Attributes:
        shares: for each round and PeerId, the share of the values that have that update's training.
        score: what the site reports as its accuracy. It grows with every training.
    """

    site: str
    round: int
    hash: str
    shares: dict[int, dict[str, float]]
    score: float
    time: float


class FullLink(msgspec.Struct, tag=True):
    """A site's link was full during the second before a time."""

    site: str
    is_uplink: bool
    time: float


class Kill(msgspec.Struct, tag=True):
    """A site's process was killed."""

    site: str
    time: float


Fact = Update | Model | FullLink | Kill


def read_facts(folder: Path) -> list[Fact]:
    return msgspec.json.Decoder(Fact).decode_lines((folder / FACTS).read_bytes())


def _number() -> int:
    return int(PROCESS.get().ip.split(".")[2])


class Witness:
    """Watches the sites of one run, without changing what they do or when."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._start: Weights = {}
        self._trainings: dict[int, Callable[[Weights], np.ndarray]] = {}  # each site's last one
        self._updates: dict[tuple[int, str], Callable[[Weights], np.ndarray]] = {}
        self._scores: dict[str, float] = {}  # by the model's hash
        self._busy: Counter[int] = Counter()  # seconds since the last sample, by the id of a lane

    def install(self) -> None:
        """Begin to watch. The virtual world must be installed before these imports."""
        from p2pfl_torrent.core.round.round_runner import RoundRunner
        from p2pfl_torrent.core.round_report import with_scores_after
        from p2pfl_torrent.peer import peer_runner
        from p2pfl_torrent.peer.member.round_reports import RoundReports
        from p2pfl_torrent.peer.node.event_feed import EventFeed
        from testnet.virtual.links import Lane
        from tests.virtual.scene_task import MarkedDigits
        from tests.virtual.world import network

        _after(Ledger, "train", self._note_training)
        _after(MarkedDigits, "train", self._note_training)
        _after(EventFeed, "__init__", self._write_events)
        _after(network, "kill", self._note_kill)
        _after(Lane, "occupy", self._note_segment)
        peer_runner.record_run = self._take_samples
        finished = RoundReports.finished
        make_update = RoundRunner.make_update
        close = RoundRunner.close

        async def make_and_note(rounds, *arguments):
            self._note_update(rounds)  # first, since a kill may follow as soon as it is stored
            return await make_update(rounds, *arguments)

        async def close_and_note(rounds, metrics):
            result = await close(rounds, metrics)
            self._note_model(rounds)
            return result

        def finish_with_score(reports, report):
            if report.model_hash in self._scores:
                report = with_scores_after(report, {"accuracy": self._scores[report.model_hash]})
            finished(reports, report)

        RoundReports.finished = finish_with_score
        RoundRunner.make_update = make_and_note
        RoundRunner.close = close_and_note

    def _write_events(self, feed, *arguments) -> None:
        from p2pfl_torrent.runlog.log_format import EVENTS, encode_event

        def write(event: object, t: float) -> None:
            self._append(f"s{_number()}/{EVENTS}", encode_event(t, event))

        feed.subscribe().put = write

    @asynccontextmanager
    async def _take_samples(self, run_dir, feed, snapshot):
        """Sample a site and its link each second. Timers, unlike tasks, leave the order alone."""
        from p2pfl_torrent.runlog.log_format import SAMPLES
        from p2pfl_torrent.runlog.resource_samples import Sampler
        from tests.virtual.world import network

        site = f"s{_number()}"
        process = PROCESS.get()
        host = network.machines[process.ip].host
        sampler = Sampler()
        is_running = True

        def sample() -> None:
            if not is_running:
                return
            network.timeline.call_at(network.timeline.now + 1, sample)
            if process.is_frozen or (seen := snapshot()) is None:
                return
            for lane in (host.up, host.down):
                if self._busy.pop(id(lane), 0.0) >= FULL_SHARE:
                    self._note(FullLink(site, lane is host.up, time.time()))
            taken = replace(sampler.take(seen, 0, last=True), cpu_seconds=0.0)
            self._append(f"{site}/{SAMPLES}", msgspec.json.encode(taken))
            if seen.progress:
                self._append(f"{site}/{SNAPSHOTS}", msgspec.json.encode((time.time(), seen)))

        sample()
        try:
            yield
        finally:
            is_running = False

    def _note_segment(self, lane, now, size) -> None:
        self._busy[id(lane)] += size / lane.rate

    def _note_training(self, task, weights, site, round, *others) -> None:
        self._trainings[site] = lambda model: task.marks(model, site, round)

    def _note_update(self, rounds) -> None:
        if rounds.round == 1:
            self._start = {name: each.copy() for name, each in rounds.start_weights().items()}
        if (marks := self._trainings.get(_number())) is not None:
            self._updates[rounds.round, rounds.context.local] = marks
        self._note(Update(f"s{_number()}", rounds.context.local, rounds.round))

    def _note_model(self, rounds) -> None:
        model = rounds.start_weights()
        shares: dict[int, dict[str, float]] = {}
        for (round, peer), marks in self._updates.items():
            has_training = marks(model) - marks(self._start) > LEAST_SHARE * STEP
            shares.setdefault(round, {})[peer] = float(has_training.mean())
        name = rounds.base_hash.hex()
        score = self._scores[name] = sum(float(each.mean()) for each in model.values()) / STEP
        self._note(Model(f"s{_number()}", rounds.round - 1, name, shares, score, time.time()))

    def _note_kill(self, process, **options) -> None:
        self._note(Kill(f"s{process.ip.split('.')[2]}", time.time()))

    def _note(self, fact: Fact) -> None:
        self._append(FACTS, msgspec.json.encode(fact))

    def _append(self, name: str, line: bytes) -> None:
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(line + b"\n")


def _after(owner: object, name: str, note: Callable[..., None]) -> None:
    """Pass the arguments of each call of a method to ``note`` too."""
    method = getattr(owner, name)

    def call_and_note(*arguments, **options):
        result = method(*arguments, **options)
        note(*arguments, **options)
        return result

    setattr(owner, name, call_and_note)


if __name__ == "__main__":
    serve(Witness(Path(sys.argv[1])).install)
