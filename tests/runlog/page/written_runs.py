"""Writes run directories of invented runs, with the library's own log writer."""

import hashlib
import math
import random
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import OwnerReport, RoundReport
from p2pfl_torrent.core.user_events import (
    ChunkReceived,
    DeadlineSet,
    EdgeChanged,
    Joined,
    Left,
    ManifestSeen,
    RoundClosed,
    RoundFinished,
    RoundStarted,
)
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.fleet_files import FAULTS, FLEET_EVENTS_FILE, write_fleet
from p2pfl_torrent.runlog.history.fleet import FleetEvent, FleetFile, FleetPeer
from p2pfl_torrent.runlog.history.traffic import Sample

BEGAN = 1_797_487_179.0
ROUND = 10.0  # seconds
CHUNK = 50_000  # bytes
CHUNKS = 12
ALLOWED = 5.0  # seconds until an exchange's deadline


@dataclass(frozen=True, slots=True)
class Written:
    """A description of a run to write. Peers are numbered from 1.

    Attributes:
        absent: (round, peer) of updates that no other peer received in time.
        partial: (round, peer) of updates of which the others received half the chunks.
        starved: (round, peer) of peers that received half the chunks of all other updates.
        hurried: (round, peer) of updates that were announced shortly before the exchange ended.
        cut_off: (round, peer) of peers that were separated from the others during a round.
        dropped: (round, peer) of absent updates that the others report as dropped two rounds later.
        late: (round, peer) of absent updates that the others merge one round later.
        killed: for killed peers, the round in which their log ends.
        faults: faults, with times in seconds since the start of the run.
        gpu: bytes of GPU memory that each peer uses.
    """

    peers: int = 4
    rounds: int = 3
    absent: frozenset[tuple[int, int]] = frozenset()
    partial: frozenset[tuple[int, int]] = frozenset()
    starved: frozenset[tuple[int, int]] = frozenset()
    hurried: frozenset[tuple[int, int]] = frozenset()
    cut_off: frozenset[tuple[int, int]] = frozenset()
    dropped: frozenset[tuple[int, int]] = frozenset()
    late: frozenset[tuple[int, int]] = frozenset()
    killed: dict[int, int] = field(default_factory=dict)
    faults: tuple[FleetEvent, ...] = ()
    gpu: int | None = None
    scored: bool = True
    mode: str = ""


def peer_id(number: int) -> PeerId:
    return PeerId(f"12D3KooW{number:044d}")


def write_demo(directory: Path, run: Written) -> Path:
    """Write a folder with the peers' run directories, as ``demo --run-dir`` does."""
    for number in range(1, run.peers + 1):
        with RunLogWriter(directory / f"peer-{number}", clock=lambda: BEGAN) as log:
            _write_peer(log, run, number, random.Random(number))
    return directory


def write_run(directory: Path, run: Written) -> Path:
    """Write a fleet's run directory, as ``testnet up`` does."""
    seats = []
    for number in range(1, run.peers + 1):
        label = f"peer-{number}"
        where = f"peers/{label}/run"
        device, rate = ("edge_server", 1e8) if number % 2 else ("iot_device", 5e5)
        seats.append(FleetPeer(label, device, where, up=rate, down=rate))
        with RunLogWriter(directory / where, clock=lambda: BEGAN) as log:
            _write_peer(log, run, number, random.Random(number))
    write_fleet(directory, FleetFile("attic", "mesh of 3", run.rounds, tuple(seats)))
    ended = FleetEvent(run.rounds * ROUND, "ended", "all peers have finished")
    for name, notes in (
        (FLEET_EVENTS_FILE, (FleetEvent(0.0, "start", "peers started"), ended)),
        (FAULTS, run.faults),
    ):
        lines = [msgspec.json.encode(replace(note, t=BEGAN + note.t)) for note in notes]
        (directory / name).write_bytes(b"".join(line + b"\n" for line in lines))
    return directory


def _write_peer(log: RunLogWriter, run: Written, number: int, rng: random.Random) -> None:
    others = [other for other in range(1, run.peers + 1) if other != number]
    about = run.mode, {"federate.mode": run.mode} if run.mode else {}
    log.write(Joined("ab" * 32, peer_id(number), 0, run.peers, *about), BEGAN + number * 0.1)
    for other in others[:3]:
        seconds = rng.uniform(0.02, 0.4)
        log.write(EdgeChanged(peer_id(other), "open", seconds=seconds), BEGAN + 0.5)
    down = up = 0
    for round in range(1, run.rounds + 1):
        begins = BEGAN + 1 + (round - 1) * ROUND
        log.write(RoundStarted(round, "cd" * 32, run.peers), begins)
        _sample(log, run, round, begins, down, up)
        if run.killed.get(number) == round:
            return
        called, closed = begins + rng.uniform(2, 4), begins + rng.uniform(7, 9)
        log.write(DeadlineSet(round, ALLOWED, "quorum"), called)
        for other in sorted(others, key=lambda other: (round, other) in run.hurried):
            if (round, other) in run.absent:
                continue
            seen = ManifestSeen(peer_id(other), round, peer_id(other), 10, CHUNK * CHUNKS)
            log.write(seen, closed - 0.2 if (round, other) in run.hurried else called + 0.1)
        sending = [] if (round, number) in run.cut_off else others
        is_starved = (round, number) in run.starved
        before = down
        for t, chunk in _chunks(run, round, sending, called, closed, rng, starved=is_starved):
            down += chunk.size
            log.write(chunk, t)
        for second in range(int(closed - called) + 1):
            share = second / (closed - called)
            _sample(log, run, round, called + second, before + int(share * (down - before)), up)
        up += CHUNK * CHUNKS * len(others)
        _sample(log, run, round, closed, down, up)
        report = _report(run, round, number, closed - called, rng)
        log.write(RoundClosed(round, report.closed_by, report.completeness), closed)
        log.write(RoundFinished(report), closed + 0.2)
    log.write(RoundStarted(run.rounds + 1, "cd" * 32, run.peers), closed + 0.2)
    log.write(Left("finished"), closed + 0.5)


def _sample(log: RunLogWriter, run: Written, round: int, t: float, down: int, up: int) -> None:
    size = 300_000_000 + round * 1_000_000
    log.write_sample(Sample(t, round, down, up, down // 50, up // 50, round * 0.1, size, run.gpu))


def _chunks(
    run: Written,
    round: int,
    others: list[int],
    called: float,
    closed: float,
    rng: random.Random,
    *,
    starved: bool,
) -> list[tuple[float, ChunkReceived]]:
    found = []
    for owner in others:
        if (round, owner) in run.absent | run.cut_off:
            continue
        ranks = sorted(range(CHUNKS), key=lambda rank: rank + rng.gauss(0, 2))
        if (round, owner) in run.partial or starved:
            ranks = ranks[: CHUNKS // 2]
        for place, rank in enumerate(ranks):
            source = peer_id(rng.choice(others[:3]))
            event = ChunkReceived(peer_id(owner), round, rank, CHUNK, rank, source)
            found.append((called + (closed - called) * place / CHUNKS, event))
    return sorted(found, key=lambda each: each[0])


def _report(
    run: Written, round: int, number: int, seconds: float, rng: random.Random
) -> RoundReport:
    owners = []
    is_alone = (round, number) in run.cut_off
    for owner in range(1, run.peers + 1):
        status, chunks = "complete", CHUNKS
        if owner == number:
            pass
        elif is_alone or (round, owner) in run.cut_off:
            status, chunks = "absent", 0
        elif (round, owner) in run.absent:
            status, chunks = "missing", 0
        elif (round, owner) in run.partial or (round, number) in run.starved:
            status, chunks = "partial", CHUNKS // 2
        weight = 10.0 if chunks else 0.0
        owners.append(
            OwnerReport(peer_id(owner), round, 10, weight, chunks, 0, CHUNKS, status, 1.0)
        )
    others = [own for own in owners if own.owner != peer_id(number) and own.status != "absent"]
    had = sum(own.chunks for own in others)
    completeness = had / (CHUNKS * max(1, len(others)))
    owners += [
        OwnerReport(peer_id(owner), trained, 0, 0.0, 0, 0, CHUNKS, "dropped", 0.0)
        for trained, owner in run.dropped
        if round == trained + 2 and owner != number
    ]
    owners += [
        OwnerReport(peer_id(owner), trained, 10, 7.0, CHUNKS, 0, CHUNKS, "late", 1.0)
        for trained, owner in run.late
        if round == trained + 1
    ]
    in_model = [(own.owner, own.chunks) for own in owners if own.merged]
    merged = 1 - 0.5 * math.exp(-round / 3)
    return RoundReport(
        round=round,
        next_round=round + 1,
        closed_by="alone" if is_alone else "complete" if completeness == 1 else "deadline",
        members=run.peers,
        owners=tuple(owners),
        completeness=completeness,
        bytes_payload=had * CHUNK,
        bytes_duplicate=CHUNK if round == 1 else 0,
        bytes_uploaded=CHUNK * CHUNKS * (run.peers - 1),
        seconds=seconds + 0.2,
        exchange_seconds=seconds,
        aggregate_seconds=0.2,
        model_hash=hashlib.sha256(repr((round, in_model)).encode()).hexdigest(),
        accuracy_before=merged - 0.1 * rng.random() if run.scored else None,
        accuracy_after=merged if run.scored else None,
        expected=run.peers,
    )
