"""Reads from a run's signed entries which rounds led to a model, and whose updates they had."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.poll import Poll
from p2pfl_torrent.core.model.aggregators import AVERAGING
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.record.entries import SignedEntry, signed_bytes
from p2pfl_torrent.core.record.record import check_entry
from p2pfl_torrent.core.terms.genesis import Genesis


@dataclass(frozen=True, slots=True)
class RecordedRound:
    """A round that led to the model. Hashes are hexadecimal.

    Attributes:
        start_hash: empty if none of its signers has computed the round.
        counted: whose updates the aggregator was given for this model.
        signers: the members that confirm its model.
        shared_metrics: as the sites passed them in this round, before its model existed.
    """

    round: int
    start_hash: str
    model_hash: str
    counted: tuple[PeerId, ...]
    signers: tuple[PeerId, ...]
    shared_metrics: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class RecordedRun:
    """What the record of one run shows of a model.

    Attributes:
        genesis: with the number of rounds and the time-outs of the run's first start.
        round: that ended with the model.
        total_rounds: the last round in the record, whatever number the run began with.
        sites: every signer and owner, with the name that it gives itself; empty for none.
        rounds: those in the record that led to the model.
        counted_elsewhere: for each owner, the rounds in which only other models had its update. It
            can have reached this model through the later updates of their sites.
        uses_all_updates: whether the aggregator is known to leave out no counted update.
        score: the model's ``best_metric``, if the sites have shared it in the following round.
    """

    genesis: Genesis
    round: int
    total_rounds: int
    sites: Mapping[PeerId, str]
    rounds: tuple[RecordedRound, ...]
    counted_elsewhere: Mapping[PeerId, Sequence[int]]
    uses_all_updates: bool
    score: Mapping[str, float]


def read_history(
    genesis: Genesis, entries: Sequence[SignedEntry], round: int, model_hash: bytes, verify: Verify
) -> RecordedRun:
    """Return the history of a round's model; RemoteProtocolError if an entry is not valid."""
    sites = _check_signatures(entries, genesis.swarm_id, verify)
    by_round: dict[int, list[SignedEntry]] = {}
    for signed in entries:
        by_round.setdefault(signed.entry.round, []).append(signed)
    rounds = _rounds_up_to(by_round, round, model_hash)
    counted = {each.round: each.counted for each in rounds}
    elsewhere: defaultdict[PeerId, list[int]] = defaultdict(list)
    for number in sorted(each for each in by_round if each <= round):
        for owner in sorted(set(_owners(by_round[number])) - set(counted.get(number, ()))):
            elsewhere[owner].append(number)
    following = [
        signed
        for signed in by_round.get(round + 1, ())
        if signed.entry.start_hash == model_hash and signed.entry.counted
    ]
    metrics = genesis.terms.metrics
    scored = "" if metrics is None else metrics.best_metric
    return RecordedRun(
        genesis=genesis,
        round=round,
        total_rounds=max([round, *by_round]),
        sites=dict(sorted(sites.items())),
        rounds=rounds,
        counted_elsewhere=dict(elsewhere),
        uses_all_updates=genesis.terms.aggregator in AVERAGING,
        score={name: mean for name, mean in _metrics(following).items() if name == scored},
    )


def _check_signatures(
    entries: Iterable[SignedEntry], swarm: bytes, verify: Verify
) -> dict[PeerId, str]:
    """Return all peers in the entries, with the last name that each has signed."""
    sites: dict[PeerId, str] = {}
    for signed in entries:
        check_entry(signed.entry)
        if not signed.signatures:
            raise RemoteProtocolError("an entry without a signature")
        digest = signed.entry.digest()
        for each in signed.signatures:
            if not verify(each.signer, signed_bytes(swarm, digest, each.name), each.signature):
                raise RemoteProtocolError(f"a false signature in round {signed.entry.round}")
            sites[each.signer] = each.name
        sites.update((owner, "") for owner in signed.entry.counted if owner not in sites)
    return sites


def signers_of(entries: Iterable[SignedEntry]) -> tuple[PeerId, ...]:
    """Return the members that have signed any of these entries, sorted."""
    return tuple(sorted({each.signer for signed in entries for each in signed.signatures}))


def _rounds_up_to(
    by_round: Mapping[int, Sequence[SignedEntry]], last: int, model_hash: bytes
) -> tuple[RecordedRound, ...]:
    """Follow the start hashes back from a model, and so leave out the other side of a split.

    Where no signer has computed a round, the most common model of the one before is taken.
    """
    rounds: list[RecordedRound] = []
    wanted = {last: model_hash}
    for round in sorted((each for each in by_round if each <= last), reverse=True):
        model = wanted.get(round) or _most_signed(by_round[round], "model_hash")
        same = [signed for signed in by_round[round] if signed.entry.model_hash == model]
        start = wanted[round - 1] = _most_signed(same, "start_hash")
        if same:
            counted, metrics = _owners(same), _metrics(same)
            rounds.append(
                RecordedRound(round, start.hex(), model.hex(), counted, signers_of(same), metrics)
            )
    return tuple(reversed(rounds))


def _most_signed(entries: Iterable[SignedEntry], field: str) -> bytes:
    hashes: list[tuple[PeerId, bytes]] = []
    for signed in entries:
        if value := getattr(signed.entry, field):
            hashes += [(each.signer, value) for each in signed.signatures]
    return Poll(hashes).winner if hashes else b""


def _owners(entries: Iterable[SignedEntry]) -> tuple[PeerId, ...]:
    return tuple(sorted({owner for signed in entries for owner in signed.entry.counted}))


def _metrics(entries: Iterable[SignedEntry]) -> dict[str, float]:
    most_signed = max(entries, key=lambda signed: len(signed.signatures), default=None)
    return {} if most_signed is None else dict(most_signed.entry.metrics)
