"""Gets the weights of the other members, for a peer that joins or has missed a round.

The peer asks the members which round they are in, from which weights, and of which seal those are
the result. ``model_votes`` ranks these claims, so that no single member chooses the weights. Among
the rest, the seal that has won decides.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.waiting import MIN_SILENCE
from p2pfl_torrent.core.lifecycle.backoff import doubling_pauses
from p2pfl_torrent.core.lifecycle.model_votes import (
    ASK_PATIENCE,
    FINAL_PATIENCE,
    MAX_ASKED,
    SLOW_ANSWER,
    Claim,
    confirmed_round,
    holders_of,
    quorum_round,
    rank_neighbours_states,
    rank_states,
    seal_of,
)
from p2pfl_torrent.core.lifecycle.runtime import Runtime, TakenState
from p2pfl_torrent.core.lifecycle.wait_reports import ModelWaitNotice
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import RoundTerms

FIRST_PAUSE = 0.2  # seconds between two attempts to find the weights of a later round
MAX_PAUSE = 5.0  # seconds; the pause doubles, because each attempt opens streams to several members
QUICK_DOWNLOAD = 1.0  # seconds; after a longer one, the others may be in a later round
CATCH_UP_PATIENCE = 2.0  # seconds for their answers then; a silent member must not widen the gap
ASKING_SHARE = 0.25  # of the deadline, between two requests while waiting for a round to begin

HasWon = Callable[[Claim], bool]
"""Whether a claimed state is the result of the winning seal, or of a later seal of its chain."""


class CatchUp:
    """Downloads the start weights of a later round. The caller begins that round.

    Args:
        total: returns the number of rounds, which falls if the run stops early.
        has_common_model: whether all members have the same model after a round.
    """

    def __init__(
        self,
        runtime: Runtime,
        terms: RoundTerms,
        total: Callable[[], int],
        *,
        has_common_model: bool,
    ) -> None:
        self._runtime = runtime
        self._terms = terms
        self._total = total
        self._has_common_model = has_common_model
        self._claims: Mapping[PeerId, Claim] = {}  # the answers in the last attempt of ``take``

    async def take(
        self,
        at_least: int,
        patience: float,
        on_failure: Callable[[], object] = lambda: None,
        has_won: HasWon = lambda claim: False,
    ) -> TakenState | None:
        """Download the start weights of round ``at_least`` or later; None if it took too long.

        Args:
            on_failure: called after each attempt in which no member has provided them. If it
                returns True, there is no further attempt.
        """
        runtime = self._runtime
        pauses = doubling_pauses(FIRST_PAUSE, MAX_PAUSE)
        until = runtime.now() + patience
        notice = ModelWaitNotice(runtime, until)
        ask_seconds = ASK_PATIENCE
        while (left := until - runtime.now()) > 0:
            notice.report_if_due(is_unanswered=ask_seconds > ASK_PATIENCE)
            asked = self._members_to_ask()
            claims = self._claims = await runtime.ask_claims(asked, min(ask_seconds, left))
            # On a full link, each repeated request delays all answers further.
            ask_seconds = ASK_PATIENCE if claims else SLOW_ANSWER
            ranked = self._rank_states(claims, at_least, asked)
            winning = set(filter(has_won, claims.values()))
            ranked.sort(key=lambda each: (each[1], each[0] in winning), reverse=True)
            taken = await self._download_first(ranked, claims, until)
            if taken is not None:
                seconds = left - (until - runtime.now())
                if seconds < QUICK_DOWNLOAD:
                    return taken
                return replace(await self._apply_patches(taken, patience), seconds=seconds)
            if on_failure():
                break
            await runtime.sleep(min(next(pauses), max(0.0, until - runtime.now())))
        return None

    async def take_after(
        self, own: Claim, has_won: HasWon, on_ahead: Callable[[], None]
    ) -> TakenState | None:
        """Download the weights with which the others have gone on; None if nobody provides any.

        With seals, this peer could only go on from an outdated state. So it keeps trying while the
        others advance, even if they have yet to reach its round, as after a fork. It also keeps
        trying for a while if no live member answers, since its own link may be full.

        Args:
            own: the round that this peer has missed, and its start.
            on_ahead: called while most members are in earlier rounds.
        """
        timeout = self._terms.exchange_timeout
        if not self._has_common_model:
            return await self.take(own.round + 1, timeout)
        doubts_at = self._runtime.now() + timeout

        def is_in_vain() -> bool:
            rounds = [claim.round for claim in self._claims.values()]
            if 2 * sum(0 < claimed < own.round for claimed in rounds) > len(rounds):
                on_ahead()
            here = len(holders_of(own, self._claims))
            asked = min(len(self._runtime.others()), MAX_ASKED)
            return self._runtime.now() >= doubts_at and (2 * here > asked or not asked)

        reached = 0
        while True:
            taken = await self.take(
                own.round + 1, max(timeout, FINAL_PATIENCE), is_in_vain, has_won
            )
            before = reached
            reached = quorum_round(self._claims, self._terms.quorum)
            is_unanswered = not self._claims and self._runtime.now() < doubts_at + MIN_SILENCE
            if taken is not None or is_in_vain() or not (reached > before or is_unanswered):
                return taken

    async def rejoin(
        self, own: Claim, has_won: HasWon, on_ahead: Callable[[], None]
    ) -> TakenState | None:
        """Download the winning chain's start of a round for which this peer has signed no update.

        Args:
            own: that round, and its start in this peer's chain.
            on_ahead: called while the winning chain has yet to reach that round.

        Returns:
            The start of that round or a later one. None if the download fails, or if fewer than
            half of the members confirm that they are in the winning chain.
        """
        runtime = self._runtime
        timeout = self._terms.exchange_timeout
        pauses = doubling_pauses(FIRST_PAUSE, min(MAX_PAUSE, ASKING_SHARE * timeout))
        winners: set[PeerId] = set()  # a later claim of theirs may overtake its seal
        while True:
            asked = self._members_to_ask()
            claims = await runtime.ask_claims(asked, CATCH_UP_PATIENCE)
            winners.update(peer for peer, claim in claims.items() if has_won(claim))
            claims = {
                peer: each for peer, each in claims.items() if peer in winners and each != own
            }
            if not claims or 2 * len(claims) < min(len(asked), MAX_ASKED):
                return None
            if ranked := self._rank_states(claims, own.round, asked):
                return await self._download_first(ranked, claims, runtime.now() + timeout)
            on_ahead()
            await runtime.sleep(next(pauses))

    def followed_members(self) -> list[PeerId]:
        """Return the members with whose rounds and weights this peer catches up.

        Without a common model, these are its neighbours. A peer that is joining has none yet.
        """
        neighbours = [] if self._has_common_model else self._runtime.neighbours()
        return neighbours or self._runtime.others()

    async def _download_first(
        self, ranked: Sequence[tuple[Claim, bool]], claims: Mapping[PeerId, Claim], until: float
    ) -> TakenState | None:
        """Download the first of these states that its holders provide."""
        runtime = self._runtime
        for state, attested in ranked:
            holders = holders_of(state, claims)
            arrays = None
            runtime.feed(ev.FetchingState(is_fetching=True))
            try:
                is_final = state.round > self._total()
                arrays = await runtime.fetch_state(
                    holders.copy, state.start, until, is_final=is_final
                )
            finally:
                if arrays is None:
                    runtime.feed(ev.FetchingState(is_fetching=False))
            if arrays is not None:
                return TakenState(
                    state.round, state.start, arrays, attested, seal_of(state, claims)
                )
        return None

    async def _apply_patches(self, taken: TakenState, patience: float) -> TakenState:
        """Apply the patches of the rounds that have ended during a download, while the gap shrinks.

        A peer that is still behind then misses its round, and downloads again while the others wait
        for it. No round would wait at the end of the run, so there it downloads again at once.
        """
        runtime = self._runtime
        last_gap = math.inf
        while taken.round <= self._total():
            asked = self._members_to_ask()
            claims = await runtime.ask_claims(asked, CATCH_UP_PATIENCE)
            ranked = self._rank_states(claims, taken.round + 1, asked)
            furthest = confirmed_round(claims, len(asked))  # a quorum can be a single member
            later = [each for each in ranked if each[0].round <= furthest]
            if not later:
                break
            state, attested = later[0]
            round = state.round
            holders = holders_of(state, claims)
            arrays = None
            gap = round - taken.round
            if taken.attested and not attested and len(holders) == 1:
                return replace(taken, behind=gap)  # one member must not overrule a quorum
            if round >= self._total():
                until = runtime.now() + patience
                is_final = round > self._total()
                arrays = await runtime.fetch_state(
                    holders.copy, state.start, until, is_final=is_final
                )
            elif gap < last_gap:
                arrays = await runtime.fetch_by_patches(holders.copy, state.start, patience)
            if arrays is None:
                return replace(taken, behind=gap)
            taken = TakenState(round, state.start, arrays, attested, seal_of(state, claims))
            last_gap = gap
        return taken

    def _members_to_ask(self) -> list[PeerId]:
        others = self._runtime.others()
        if self.followed_members() != others:
            return others[:MAX_ASKED]  # a random sample could lack the neighbours
        return sorted(others)  # so that all peers choose the same of two equal states

    def _rank_states(
        self, claims: Mapping[PeerId, Claim], at_least: int, asked: Sequence[PeerId]
    ) -> list[tuple[Claim, bool]]:
        quorum = self._terms.quorum
        if self._has_common_model:
            return rank_states(claims, at_least, asked, quorum)
        return rank_neighbours_states(claims, at_least, self.followed_members(), quorum)
