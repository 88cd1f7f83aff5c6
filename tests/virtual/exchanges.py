"""What a site records about each of its rounds."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from p2pfl_torrent import RoundReport
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.tensors import model_hash
from tests.virtual.ledger import Weights

if TYPE_CHECKING:
    from p2pfl_torrent.core.round.round_runner import ExchangeResult
    from p2pfl_torrent.peer.member.swarm_member import SwarmMember


@dataclass(frozen=True)
class Model:
    """A copy of some weights. Equal weights share one copy, which the process keeps."""

    hash: str
    weights: Weights = field(compare=False)
    _known: ClassVar[dict[str, Model]] = {}

    @classmethod
    def of(cls, weights: Weights) -> Model:
        digest = hashlib.sha256()
        for name in sorted(weights):
            digest.update(np.ascontiguousarray(weights[name]))
        hash = digest.hexdigest()
        if hash not in cls._known:
            cls._known[hash] = cls(hash, {name: np.array(each) for name, each in weights.items()})
        return cls._known[hash]


@dataclass(frozen=True)
class Training:
    """A training that has ended with a call of ``exchange``, even if that has never returned.

    Attributes:
        key: the site's PeerId at that time.
    """

    round: int
    key: str
    ended_at: float


@dataclass(frozen=True)
class Exchange:
    """A call of ``exchange`` that has returned.

    Attributes:
        training: the one before it.
        model: the weights that it has returned.
        average: with overlap, the same without the training of the next round.
        has_reported_model: see the function of that name.
        neighbours: the site's in the topology, before the call.
    """

    training: Training
    ended_at: float
    report: RoundReport
    model: Model
    average: Model
    has_reported_model: bool
    neighbours: set[str]

    @property
    def round(self) -> int:
        return self.report.round

    @property
    def began_at(self) -> float:
        return self.training.ended_at


def has_reported_model(result: ExchangeResult, member: SwarmMember) -> bool:
    """Whether the weights of an exchange that has just returned have the hash of its report."""
    plan = member.plan
    report = result.report
    weights = result.aggregate if plan.terms.overlap and result.aggregate else result.weights
    if weights is None or (report.solo and plan.terms.overlap):
        return report.solo or report.underway
    moments = member.stored.checkpoints.load(report.next_round - 1) if plan.steps_from_start else {}
    return model_hash(plan.state, {**moments, **weights}).hex() == report.model_hash


@dataclass
class RouteFacts:
    """A site's part in its rounds, which no event shows.

    Attributes:
        decided: the rounds whose seals it has signed and merged.
        led: in the mode reduce, the chunks that it has led in each round.
        replaced: of those chunks, the ones whose sealed average another member has made.
        rounded: in the mode reduce, the rounds and chunks of which it knew an average of layers.
    """

    decided: set[int] = field(default_factory=set)
    led: dict[int, set[int]] = field(default_factory=dict)
    replaced: dict[int, set[int]] = field(default_factory=dict)
    rounded: set[tuple[int, int]] = field(default_factory=set)

    def note_closed(self, round: int, member: SwarmMember, own: str) -> None:
        route = member.life.machine.route
        if (merged := route.sealing.followed) and merged.decider == own:
            self.decided.add(round)
        if route.mode.has_committees:
            self.led[round] = set(route.state.committees.led_by(own))
            sealed = route._result._chosen.items()
            self.replaced[round] = {chunk for chunk, each in sealed if own not in each.signatures}
            for chunk in range(len(member.layout.chunks)):
                if any(each.file_depth != EXACT for each in route.state.tally.averages(chunk)):
                    self.rounded.add((round, chunk))
