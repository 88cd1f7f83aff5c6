"""Notices that this peer has begun a round with another model than the other members.

Every update names the weights that its round began with. A difference is normal if the round
before ended with other updates at this peer, and the next common average removes it. It is a fault
if the same updates gave another model. Members' ``Derivation`` tells the two apart.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from p2pfl_torrent.core.errors import ModelMismatchError
from p2pfl_torrent.core.exchange.state_votes import ASK_PATIENCE, Derivation
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model_votes import (
    MAX_ASKED,
    Models,
    Verdict,
    vote_on_majority,
    vote_on_repair,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.poll import Poll
from p2pfl_torrent.core.user_events import WarningIssued

PATIENCE = 2.0  # seconds for an answer; the round waits meanwhile
CLOSING_SHARE = 0.4  # of the exchange timeout, by which members may differ in ending a round
ASKING_PAUSE = 0.25  # seconds until such members are asked again
LOOKS = 10  # at the members' votes during an exchange that lasts until its deadline
MAX_FAULTS, RECENT_ROUNDS = 3, 10  # so many faults in so many rounds are an error
OTHER_RESULT = "other result"  # the topic of the warning about a fault
REMEDY = (
    "Install the same versions of p2pfl-torrent and NumPy at all sites, use the same aggregator, "
    "and check memory and disk."
)


class CommonStart(NamedTuple):
    """The weights that a round is to be merged from, and members that have them."""

    base_hash: bytes
    holders: Collection[PeerId]


class ModelCheck:
    """Compares this peer's model with those of the others, once in each round."""

    def __init__(self, life: Lifecycle) -> None:
        self._life = life
        self._runtime = life.runtime
        self._local = life.machine.local
        self._faults: set[int] = set()  # recent rounds that a majority has computed otherwise
        self._disputes: set[int] = set()  # the same, also where no majority agrees
        self._watched_round = 0
        self._look_at = math.inf  # infinite while no task watches
        self._early: dict[PeerId, Derivation | None] = {}  # members asked during its exchange

    def begin(self) -> None:
        """Ask the members during the exchange, since a deadline may leave no time after it."""
        life = self._life
        if not life.round_terms.has_deadline or self._watched_round == life.round:
            return
        self._watched_round = life.round
        self._early = {}
        is_watching = self._look_at < math.inf
        self._plan_look()
        if not is_watching:
            self._runtime.start_soon(self._watch)

    def _plan_look(self) -> None:
        self._look_at = self._runtime.now() + self._life.round_terms.exchange_timeout / LOOKS

    async def _watch(self) -> None:
        """Ask members about disputed votes. One task serves all rounds that begin as it sleeps."""
        life = self._life
        while True:
            round = self._watched_round
            await self._runtime.sleep(max(0.0, self._look_at - self._runtime.now()))
            if round != self._watched_round:
                continue
            if life.round != round or life.phase != "exchanging":
                self._look_at = math.inf
                return
            self._plan_look()
            votes = self._disputed_votes()
            for member in self._members_to_ask(votes):
                # A member without a vote may not have merged the last round yet.
                if member in votes and member not in self._early:
                    self._early[member] = None
                    self._runtime.start_soon(partial(self._ask_early, member, round))

    async def _ask_early(self, member: PeerId, round: int) -> None:
        patience = self._life.round_terms.exchange_timeout
        answers = await self._runtime.ask_derivations([member], round - 1, patience)
        if round == self._watched_round:
            self._early.update(answers)

    async def run(self) -> CommonStart | None:
        """Warn if most members began the current round with other weights.

        Returns:
            Their weights, unless this peer's differ only because it has merged other updates.

        Raises:
            ModelMismatchError: again and again, a majority got another model from the same updates.
        """
        life = self._life
        own = life.base_hash
        last = life.round - 1
        if not (votes := self._disputed_votes()):
            return None
        asked = self._members_to_ask(votes)
        answers = await self._ask(asked, last)
        votes |= {peer: answer.model_hash for peer, answer in answers.items()}
        if _has_majority(own, votes):
            return None
        theirs = Poll((peer, base) for peer, base in votes.items() if base != own).winner
        holders = [peer for peer, base in votes.items() if base == theirs]
        ours, share = life.derivations.get(last), f"{len(holders)} of {len(votes)} members"
        alike = [
            answer
            for answer in answers.values()
            if ours is not None and (answer.sources, answer.model_hash) == (ours.sources, theirs)
        ]
        if ours is None or not alike:
            share = f"{sum(base != own for base in votes.values())} of {len(votes)} members"
            if (models := len(set(votes.values()))) > 2:
                share += f", and there are {models} models"
            advice = "check the links between the sites"
            if life.round_terms.has_deadline:
                advice = "raise bittorrent.timeout at every peer"
            self._warn(
                "other model",
                f"this peer ended with another model than {share}, as after a missed deadline or "
                "a split. The models will agree again once the links carry all updates "
                f"and a model in time. If this recurs, {advice}.",
            )
            return None
        if witnesses := _count_witnesses(ours, alike):
            is_outvoted = _has_majority(theirs, votes) and 2 * witnesses > len(asked) + 1
            self._report_fault(share, is_outvoted=is_outvoted)
        verdict = vote_on_repair(theirs, max(len(votes), len(asked) + 1), votes)
        return CommonStart(theirs, holders) if verdict is Verdict.WON else None

    async def is_common(self, members: int) -> bool:
        """Ask whether most of so many members have begun this round with this peer's weights.

        Those weights will then be the start of the round's averages. Members that are still in the
        last round get a moment to end it. The call cannot be cancelled.
        """
        life = self._life
        runtime = self._runtime
        if 2 * (len(runtime.others()) + 1) <= members:  # a sample of these would say nothing
            return False
        asked = runtime.others()[:MAX_ASKED]
        voters = min(max(members, len(asked) + 1), MAX_ASKED + 1)
        votes = {self._local: life.base_hash}
        spread = CLOSING_SHARE * life.round_terms.exchange_timeout
        until = runtime.now() + min(max(PATIENCE, spread), ASK_PATIENCE)
        with runtime.shielded():
            while (seconds := until - runtime.now()) > 0:
                undecided = [member for member in asked if member not in votes]
                claims = await runtime.ask_claims(undecided, min(PATIENCE, seconds))
                for member, (round, base_hash) in claims.items():
                    if round >= life.round:
                        votes[member] = base_hash
                verdict = vote_on_majority(life.base_hash, voters, votes)
                if verdict is not Verdict.PENDING or len(votes) > len(asked):
                    return verdict is Verdict.WON
                await runtime.sleep(ASKING_PAUSE)
        return False

    def _disputed_votes(self) -> dict[PeerId, bytes]:
        """Return the members' votes; none if this peer's start weights have a majority."""
        life = self._life
        if life.round == 1 or not life.machine.route.has_common_model:
            return {}
        owners, signers = self._votes()
        if all(_has_majority(life.base_hash, votes) for votes in (owners, signers)):
            return {}
        return {**signers, **owners}

    def _members_to_ask(self, votes: Models) -> list[PeerId]:
        own = self._life.base_hash
        return sorted(self._runtime.others(), key=lambda peer: votes.get(peer) == own)[:MAX_ASKED]

    async def _ask(self, members: Sequence[PeerId], round: int) -> Mapping[PeerId, Derivation]:
        """Ask members how they got the model of a round.

        A few silent members delay the round only briefly. If most are silent, this peer or its link
        is probably busy, so it waits longer. Without answers, it cannot recognise a fault.
        """
        answers = {peer: answer for peer in members if (answer := self._early.get(peer))}
        until = self._latest_answer()
        for patience in (PATIENCE, ASK_PATIENCE):
            silent = [peer for peer in members if peer not in answers]
            seconds = min(patience, until - self._runtime.now())
            if silent and seconds > 0:
                answers.update(await self._runtime.ask_derivations(silent, round, seconds))
            if 2 * len(answers) >= len(members):
                break
        return answers

    def _latest_answer(self) -> float:
        """Return until when a closed round may wait for answers.

        With a deadline, the other members begin the next round on time. A peer that waits here
        begins it late, and on a slow link it would then miss that round too.
        """
        life = self._life
        clock = life.machine.state.clock
        if not life.round_terms.has_deadline or clock is None or clock.deadline is None:
            return math.inf  # the others wait for this peer, and ``_ask`` has limits of its own
        own = life.machine.registry.find(self._local, life.round)
        if own is not None and own.arrived_late:  # so the others' deadline has passed already
            return life.closed_at
        # Members that were asked during the exchange have had their time. Otherwise they get a
        # moment more. It counts from the deadline, so a peer that is already late loses no more.
        return clock.deadline if self._early else clock.deadline + PATIENCE

    def _votes(self) -> tuple[Models, Models]:
        """Return the votes of the owners of updates, and of members that only sign averages.

        The latter stand for the other groups. Both include this peer's vote.
        """
        life = self._life
        manifests = [known.manifest for known in life.machine.registry]
        current = [each for each in manifests if each.round == life.round]
        # A total may name this peer's weights although its signer began with others.
        current.sort(key=lambda each: each.header.base_hash != life.base_hash)
        owners = {m.owner: m.header.base_hash for m in current if not m.has_averages}
        signers = {m.owner: m.header.base_hash for m in current if m.owner not in owners}
        own = {self._local: life.base_hash}
        return owners | own, signers | own

    def _report_fault(self, share: str, *, is_outvoted: bool) -> None:
        """Report that the same updates gave another model. No single member can cause an error."""
        last = self._life.round - 1
        self._disputes = {each for each in self._disputes if each > last - RECENT_ROUNDS} | {last}
        self._faults = (self._faults & self._disputes) | ({last} if is_outvoted else set())
        if len(self._faults) >= MAX_FAULTS:
            rounds = ", ".join(map(str, sorted(self._faults)))
            raise ModelMismatchError(
                f"In rounds {rounds}, this peer computed another model than most members from the "
                f"same updates, so its results cannot be trusted. {REMEDY} Then start it again."
            )
        self._warn(
            OTHER_RESULT,
            f"this peer computed another model than {share} from the same updates. The next "
            f"round is merged from the most common model. {REMEDY}",
        )
        if len(self._disputes) >= MAX_FAULTS:
            self._warn(
                "other results",
                "the members have again computed different models from the same updates, and no "
                f"majority shows which site is right. Stop the run. {REMEDY}",
            )

    def _warn(self, topic: str, problem: str) -> None:
        self._runtime.emit(WarningIssued(topic, f"In round {self._life.round - 1}, {problem}"))


def _has_majority(model: bytes, votes: Models) -> bool:
    """Whether a model has a majority among the members that have voted."""
    return vote_on_majority(model, len(votes), votes) is Verdict.WON


def _count_witnesses(ours: Derivation, alike: Collection[Derivation]) -> int:
    """Count the members that had the same start, too. Otherwise the difference is an older one."""
    return sum(each.start_hash == ours.start_hash for each in alike)
