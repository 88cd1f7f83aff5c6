"""Records what has really happened in a run, beside the sites' own logs.

``python -m tests.virtual.truth FOLDER`` serves cases as ``runner.py`` does. Each run writes a run
directory for each site into the folder, and its facts into ``facts.jsonl``. The facts about a model
come from the ledger's marks in its weights, and not from any report.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np

from tests.virtual.ledger import STEP, Ledger, Weights
from tests.virtual.runner import serve
from tests.virtual.timeline import PROCESS

FACTS = "facts.jsonl"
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
    """

    site: str
    round: int
    hash: str
    shares: dict[int, dict[str, float]]


class Kill(msgspec.Struct, tag=True):
    """A site's process was killed."""

    site: str
    time: float


Fact = Update | Model | Kill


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

    def install(self) -> None:
        """Begin to watch. The virtual world must be installed before these imports."""
        from p2pfl_torrent.core.round.round_runner import RoundRunner
        from p2pfl_torrent.peer.event_feed import EventFeed
        from tests.virtual.scene_task import MarkedTask
        from tests.virtual.world import network

        _after(Ledger, "train", self._note_training)
        _after(MarkedTask, "train", self._note_training)
        _after(EventFeed, "__init__", self._write_events)
        _after(network, "kill", self._note_kill)
        make_update = RoundRunner.make_update
        close = RoundRunner.close

        async def make_and_note(rounds, *arguments):
            self._note_update(rounds)  # first, since a kill may follow as soon as it is stored
            return await make_update(rounds, *arguments)

        async def close_and_note(rounds, metrics):
            result = await close(rounds, metrics)
            self._note_model(rounds)
            return result

        RoundRunner.make_update = make_and_note
        RoundRunner.close = close_and_note

    def _write_events(self, feed, *arguments) -> None:
        from p2pfl_torrent.runlog.log_format import EVENTS, encode_event

        def write(event: object, t: float) -> None:
            self._append(f"s{_number()}/{EVENTS}", encode_event(t, event))

        feed.subscribe().put = write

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
        self._note(Model(f"s{_number()}", rounds.round - 1, rounds.base_hash.hex(), shares))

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
