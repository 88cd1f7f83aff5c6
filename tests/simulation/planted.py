"""Typical mistakes, planted in the core to see whether the simulation finds them.

``python -m tests.simulation.planted [--seeds 100]`` looks for the first seed that finds each one,
and prints the table in ``tests/README.md``. ``test_planted`` runs only those seeds.
"""

import argparse
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange import waiting
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.inbox import Inbox
from p2pfl_torrent.core.exchange.round_clock import RoundClock
from p2pfl_torrent.core.exchange.round_closing import DeadlineWindow
from p2pfl_torrent.core.lifecycle.final_handover import FinalHandover
from p2pfl_torrent.core.lifecycle.gathering import Gatherer
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.membership.membership_effects import ProbeMember, SyncWith
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.reconnect_schedule import ReconnectSchedule
from p2pfl_torrent.core.model import aggregation, averaging, layered_mean
from p2pfl_torrent.core.model.codecs.int8 import Int8
from p2pfl_torrent.core.model.codecs.progressive import Progressive
from p2pfl_torrent.core.model.server_optimizers import ServerOptimizer
from p2pfl_torrent.core.privacy import private_change
from p2pfl_torrent.core.round import overlapped_rounds
from p2pfl_torrent.core.round.carry_over import CarriedChange
from p2pfl_torrent.core.round.encoders import Unsent
from p2pfl_torrent.core.routes.reduce import jobs
from p2pfl_torrent.core.seals.receipts import Receipts
from p2pfl_torrent.core.transfer.downloader import Downloader
from p2pfl_torrent.core.transfer.messages import Cancel
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from p2pfl_torrent.core.transfer.uploader import Uploader
from simulation.seed_runner import run
from simulation.simulated_run import Case, Result

PEERS, ROUNDS = 5, 3
INDEPENDENT = {"federate.mode": "independent"}  # for rules that a seal makes needless
REDUCE = {"federate.mode": "reduce"}
LAYERS = {**REDUCE, "chunk.compression": "progressive", "chunk.progressive_share": 0.03}


@dataclass(frozen=True)
class Bug:
    """A planted mistake.

    Attributes:
        scenario: the scenario that finds it.
        seed: the first seed that finds it.
        where: class or module, and name, of the function that is replaced.
        mistake: given the right function, returns the wrong one.
        settings: with which the stage runs.
        disabled: functions that would make up for the mistake, and now return None.
    """

    name: str
    scenario: str
    seed: int
    where: tuple[Any, str]
    mistake: Callable[[Any], Any]
    settings: Mapping[str, Any] = field(default_factory=dict)
    disabled: tuple[tuple[Any, str], ...] = ()

    def run(self, seed: int) -> Result:
        """Run a seed with the bug."""
        owner, name = self.where
        with ExitStack() as patches:
            patches.enter_context(patch.object(owner, name, self.mistake(getattr(owner, name))))
            # The check of sources would find one of the bugs itself.
            for function in ((aggregation, "_check_sources"), *self.disabled):
                patches.enter_context(patch.object(*function, return_value=None))
            return run(Case(self.scenario, PEERS, ROUNDS, seed, changes=self.settings))


def _keep_dead_members(right: Any) -> Any:
    def members_now(self: ExchangeMachine, event: ev.RosterUpdated, now: float) -> Any:
        live = {**self.live, **event.live}
        return right(self, ev.RosterUpdated(live, event.dead), now)

    return members_now


def _skip_dead_members(right: Any) -> Any:
    def take_effects(self: Membership) -> Any:
        return [
            effect
            for effect in right(self)
            if not (isinstance(effect, ProbeMember | SyncWith) and effect.peer in self.dead())
        ]

    return take_effects


def _ignore_cancel(right: Any) -> Any:
    def received(self: Uploader, peer: Any, message: Any, now: float) -> Any:
        effects = right(self, peer, message, now)
        return [] if isinstance(message, Cancel) else effects

    return received


def _announce_early(right: Any) -> Any:
    def piece(self: Inbox, peer: Any, piece: Any, now: float) -> Any:
        request = self.picker._holders[peer].pipeline.open.get(piece.number)
        if request is not None:
            self.announcer.add_chunk(request.update, request.chunk)
        return right(self, peer, piece, now)

    return piece


def _in_order_of_arrival(right: Any) -> Any:
    def mergeable(self: UpdateRegistry, round: int, max_staleness: int) -> Any:
        chosen = {known.manifest.update for known in right(self, round, max_staleness)}
        return [known for known in self if known.manifest.update in chosen]

    return mergeable


def _merge_again(right: Any) -> Any:
    def mark_merged(self: UpdateRegistry, update: Any, chunks: Any, round: int) -> None:
        right(self, update, chunks, round)
        self[update].merged_in = None

    return mark_merged


async def _resume_own_round(joining: JoinProcedure) -> None:
    own = joining._own or await joining._runtime.fetch_initial_state(0.0)
    assert own is not None
    joining._resume(own)


def _forget_takeover(right: Any) -> Any:
    def begin(self: Lifecycle, round: int, base_hash: bytes, **taken: Any) -> None:
        right(self, round, base_hash)

    return begin


def _coarse(steps: Any, scales: Any) -> Any:
    return [steps // 8 * 8, scales]


BUGS = (
    Bug("blocks are not verified", "poison", 1, (Downloader, "_bad_block"),
        lambda right: lambda self, manifest, request, data: None),
    Bug("a Cancel is not answered", "slow", 0, (Uploader, "handle_message"), _ignore_cancel),
    Bug("updates are summed in the order of arrival", "calm", 0, (UpdateRegistry, "mergeable"),
        _in_order_of_arrival, INDEPENDENT),
    Bug("one update is enough to set the deadline", "churn", 0, (RoundClock, "quorum"),
        lambda right: lambda self, live: 1),
    Bug("the deadline has no effect", "slow", 21, (DeadlineWindow, "is_over"),
        lambda right: property(lambda self: False), INDEPENDENT),
    Bug("peers wait for dead members", "churn", 5, (ExchangeMachine, "_members_now"),
        _keep_dead_members),
    Bug("two updates for one round are accepted", "poison", 1, (UpdateRegistry, "has_equivocated"),
        lambda right: lambda self, owner, round: False, INDEPENDENT),
    Bug("a merged update is merged again", "churn", 0, (UpdateRegistry, "mark_merged"),
        _merge_again, INDEPENDENT),
    Bug("a chunk is announced before it is complete", "poison", 1, (Inbox, "_piece"),
        _announce_early),
    Bug("updates of the next round are merged", "churn", 4, (UpdateRegistry, "mergeable"),
        lambda right: lambda self, round, max_staleness: right(self, round + 1, max_staleness + 1),
        INDEPENDENT),
    Bug("a suspected member does not refute", "partition", 0, (Membership, "_refute"),
        lambda right: lambda self, now: None),
    Bug("dead members are never contacted again", "partition", 2, (Membership, "_take_effects"),
        _skip_dead_members, disabled=((ReconnectSchedule, "begin_attempt"),)),
    Bug("joining: a peer continues its own round while others are further", "churn", 1,
        (JoinProcedure, "_take_over"),
        lambda right: lambda self, furthest, *, is_expected: _resume_own_round(self)),
    Bug("joining: a peer does not announce that it is ready", "churn", 3,
        (JoinProcedure, "_resume"),
        lambda right: lambda self, own: self._life.begin(own.round, own.base_hash)),
    Bug("waiting: a run begins without waiting for members", "partition", 0,
        (Lifecycle, "gatherer"),
        lambda right: lambda self, seconds: Gatherer(
            self.runtime, self.membership, self.pace, needed=1, seconds=seconds, go_on_file="")),
    Bug("waiting: a peer that is alone does not wait for others", "farewell", 34,
        (Lifecycle, "_needs_members"), lambda right: property(lambda self: False)),
    Bug("waiting: a round goes on without a member that is away", "absence", 1,
        (waiting, "_for_absent"), lambda right: lambda facts, goal: ()),
    Bug("closing: a second update is signed after a restart", "farewell", 111,
        (Lifecycle, "signed_update"), lambda right: lambda self, round: None),
    Bug("catching up: updates in the fetched weights are merged again", "churn", 0,
        (Lifecycle, "begin"), _forget_takeover, INDEPENDENT),
    Bug("overlap: the training during an exchange is dropped", "calm", 0,
        (overlapped_rounds, "apply_delayed_average"),
        lambda right: lambda spec, aggregate, start, trained: right(spec, aggregate, start, start),
        {"federate.overlap": True}),
    Bug("protect: the noise is half as strong", "calm", 0, (private_change, "standard_normal"),
        lambda right: lambda count, random: right(count, random) / 2,
        {"privacy.clip_norm": 10.0, "privacy.noise_multiplier": 0.05}),
    Bug("encode: int8 rounds down to every eighth step", "calm", 0, (Int8, "encode"),
        lambda right: lambda self, *arguments: _coarse(*right(self, *arguments)),
        {"chunk.compression": "int8"}),
    Bug("combine: all updates have the same weight", "calm", 0,
        (averaging, "weighted_mean_float64"),
        lambda right: lambda tiles, *buffers: right([(1.0, each) for _, each in tiles], *buffers)),
    Bug("encode the average: it is a tenth too large", "calm", 0, (jobs, "encode_average"),
        lambda right: lambda layout, chunk, slices, *rest:
            right(layout, chunk, slices and [1.1 * each for each in slices], *rest),
        {**REDUCE, "chunk.compression": "int8"}),
    Bug("step: the first moment is forgotten", "calm", 0, (ServerOptimizer, "step"),
        lambda right: lambda self, start, mean, moments, largest:
            right(self, start, mean, [0 * moments[0], *moments[1:]], largest),
        {"federate.aggregator": "fedadam"}),
    Bug("step: the momentum does not look ahead", "calm", 0, (ServerOptimizer, "step"),
        lambda right: lambda self, start, mean, moments, largest:
            0 * right(self, start, mean, moments, largest) + start + moments[0],
        {"federate.aggregator": "nesterov"}),
    Bug("carry over: a change that has counted is kept", "calm", 0,
        (Receipts, "of_closed_round"), lambda right: lambda *_: set(), REDUCE),
    Bug("carry over: a change that has not counted is dropped", "slow", 0,
        (CarriedChange, "_sent_changes"), lambda right: lambda *_: {}, REDUCE),
    Bug("carry over: the next update lacks the change", "slow", 0,
        (CarriedChange, "_add_to"), lambda right: lambda self, trained, start: trained, REDUCE),
    Bug("carry over: a change stays after its update", "slow", 0,
        (CarriedChange, "clear"), lambda right: lambda self: None, REDUCE),
    Bug("carry over: what topk left out is forgotten", "calm", 0,
        (Unsent, "load_before"),
        lambda right: lambda self, round: None, {"chunk.compression": "topk"}),
    Bug("combine: shallow updates get no more weight", "calm", 0, (layered_mean._SliceSums, "add"),
        lambda right: lambda self, change, weight: right(self, change, min(weight, 1)), LAYERS),
    Bug("encode the average: its layers are not stretched", "calm", 0,
        (Progressive, "encode_average"), lambda right: Progressive.encode, LAYERS),
    Bug("ending: a peer does not warn of another final model", "farewell", 14,
        (FinalHandover, "_warn_of_other_models"), lambda right: lambda self, is_restart: None),
    Bug("ending: a peer keeps a final model that few have", "farewell", 10,
        (FinalHandover, "_adopt_majority"),
        lambda right: lambda self: self._runtime.sleep(0.0)),
)  # fmt: skip


def main() -> None:
    """Find the first seed that finds each bug."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--bug", default="", help="only bugs with this text in their name")
    args = parser.parse_args()
    for bug in BUGS:
        if args.bug not in bug.name:
            continue
        for seed in range(args.seeds):
            violation = bug.run(seed).violation
            if violation:
                message = re.sub(r" \(\w+\.py:\d+, .*\)$", "", violation)  # line numbers change
                print(f"| {bug.name} | {bug.scenario} | {seed} | {message} |", flush=True)
                break
        else:
            print(f"| {bug.name} | {bug.scenario} | not in {args.seeds} | |", flush=True)


if __name__ == "__main__":
    main()
