"""Signs a peer's entries, and merges its record with those of other members."""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial

import msgspec

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import MAX_ASKED
from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS
from p2pfl_torrent.core.membership.requests import Requests
from p2pfl_torrent.core.model.shared_metrics import read_standing
from p2pfl_torrent.core.model.tensors import model_hash
from p2pfl_torrent.core.peers import PeerId, Verify, followers
from p2pfl_torrent.core.record.entries import (
    Entry,
    Signature,
    SignedEntry,
    signed_bytes,
    weights_spec,
)
from p2pfl_torrent.core.record.record import Archive, Record
from p2pfl_torrent.core.record.sync import Sync, decode_sync, first_request, reply_to
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round_report import RoundReport, account_of

FIRST_PAUSE, MAX_PAUSE = 10.0, 120.0  # seconds between two merges; it doubles while nothing is new
REQUEST_SECONDS = 60.0  # for one response, which shares a slow link with chunks
LEAST_CLOSING = 3.0  # seconds that a leaving peer may wait for signatures, whatever its linger
MAX_STEPS = 32  # requests in one merge; dividing the spans of a million rounds takes three
FIRST_WAVE = 2  # members that a leaving peer asks at once; each would send the same signatures
NEIGHBOUR_PAUSE = 1.0  # seconds in which a leaving peer's neighbours get further signatures
SPARE_WAVES = 2  # in which a leaving peer asks other members for the signatures of absent ones


class RecordKeeper:
    """Keeps one peer's record of the run.

    Args:
        name: this site's in ``swarm.sites``; empty if it has none.
        stored: the entries from before a restart.
        store: adds an entry to those.
        archive: as for ``Record``.

    Attributes:
        record: what this peer knows.
    """

    def __init__(
        self,
        context: Context,
        life: Lifecycle,
        requests: Requests,
        verify: Verify,
        *,
        name: str,
        stored: Iterable[SignedEntry],
        store: Callable[[SignedEntry], object],
        archive: Archive | None = None,
    ) -> None:
        self.record = Record(context.plan.swarm, archive)
        for signed in stored:
            self.record.add(signed)
        self._context, self._life, self._requests = context, life, requests
        self._verify, self._name, self._store = verify, name, store
        self._weights = weights_spec(context.plan.state)
        self._underway: set[PeerId] = set()
        self._merged_at: dict[PeerId, int] = {}  # the record's size when each last had all of it
        self._is_leaving = False

    # --- signing -----------------------------------------------------------------------------

    async def sign_round(
        self, report: RoundReport, close: CloseRound | None, merged: MergedRound | None
    ) -> None:
        """Sign a round that this peer has finished; the arguments are those of ``RecordRound``."""
        start = self._life.base_hash if merged is None else merged.start_hash
        account = account_of(report)
        counted = sorted(map(PeerId, account.counted | {site for site, _ in account.late}))
        await self._sign(report.round, start, bytes.fromhex(report.model_hash), counted)

    async def confirm(self) -> None:
        """Sign the current model unless that is done: it may come from others or an old version."""
        round, state_hash = self._life.round - 1, self._life.base_hash
        if round > 0 and self._context.local not in self.record.signers(round, state_hash):
            await self._sign(round, b"", state_hash, [])

    async def _sign(
        self, round: int, start_hash: bytes, state_hash: bytes, counted: list[PeerId]
    ) -> None:
        context, plan = self._context, self._context.plan
        weights_hash, means = state_hash, {}
        if self._weights.tensors != plan.state.tensors:
            state = None
            with suppress(P2PFLError):  # the round finds and reports a damaged checkpoint
                state = context.storage.checkpoint(round)
            if state is None:
                return
            compute_hash = partial(model_hash, self._weights, state)
            weights_hash = await context.storage.compute(compute_hash, shield=True)
            if plan.terms.metrics is not None:
                is_masked = plan.terms.secure_sums is not None
                means = read_standing(plan.terms.metrics, round, state, is_masked=is_masked).means
        metrics = tuple(sorted(means.items()))
        entry = Entry(round, start_hash, state_hash, weights_hash, tuple(counted), metrics)
        signature = context.sign(signed_bytes(plan.swarm, entry.digest(), self._name))
        signed = SignedEntry(entry, (Signature(context.local, self._name, signature),))
        self.record.add(signed)
        self._store(signed)

    # --- merging -----------------------------------------------------------------------------

    async def answer(self, member: PeerId, data: bytes) -> bytes:
        """Answer a member's request; see ``requests.Answer``."""
        await self.confirm()
        return msgspec.msgpack.encode(self._merge(decode_sync(data)))

    def _merge(self, message: Sync) -> Sync:
        members = self._life.membership.member_table
        # In this order, no message makes the record load a round from its archive twice.
        for signed in sorted(message.entries, key=lambda each: each.entry.round):
            is_due = signed.entry.round <= self._life.round
            if is_due and (new := self.record.merge(signed, members, self._verify)) is not None:
                self._store(new)
        return reply_to(message, self.record)

    def _begin_merge(self, member: PeerId) -> None:
        """Merge with a member in the background.

        Only a peer that leaves begins again while its record grows. During the rounds, signatures
        can arrive faster than a slow link's responses, so the merge would never end.
        """

        def send(request: Sync, steps: int, size: int) -> None:
            self._underway.add(member)
            data = msgspec.msgpack.encode(request)
            self._requests.send(member, data, REQUEST_SECONDS, partial(receive, steps - 1, size))

        def receive(steps: int, size: int, data: bytes | None) -> None:
            self._underway.discard(member)
            if data is None:
                return
            reply = self._merge(decode_sync(data))
            if steps and (reply.entries or reply.spans):
                send(reply, steps, size)
            elif steps and self._is_leaving and self.record.size > size:
                send(first_request(self.record, self._life.round), steps, self.record.size)
            else:
                self._merged_at[member] = size

        if member not in self._underway:
            send(first_request(self.record, self._life.round), MAX_STEPS, self.record.size)

    async def run(self) -> None:
        """Merge with one neighbour after the other, until cancelled."""
        runtime, last = self._life.runtime, self._context.local
        quiet, size = FIRST_PAUSE, 0
        due_at = merged_at = runtime.now()
        while True:
            await runtime.sleep(FIRST_PAUSE)
            if self.record.size == size and runtime.now() < due_at:
                continue
            if self._life.needs_its_links and runtime.now() < merged_at + MAX_PAUSE:
                continue
            merged_at = runtime.now()
            quiet = FIRST_PAUSE if self.record.size > size else min(MAX_PAUSE, 2 * quiet)
            size, due_at = self.record.size, runtime.now() + quiet
            if self._life.round > 1 and (members := runtime.neighbours() or runtime.others()):
                last = min([peer for peer in members if peer > last] or members)
                self._begin_merge(last)

    async def complete(self) -> None:
        """Before leaving, get all members' last signatures, and leave the record with others.

        A member's last signature comes with all that it knew, so all then have the same record.
        """
        life, now = self._life, self._requests.now
        if life.round <= 1:
            return
        self._is_leaving = True
        await self.confirm()
        until = now() + max(LEAST_CLOSING, life.patience.linger)
        await self._collect_from_neighbours(until)
        asked: set[PeerId] = set()
        spare_waves = SPARE_WAVES
        while now() < until and (others := [p for p in life.runtime.others() if p not in asked]):
            signers = self._last_signers()
            wave = [peer for peer in others if peer not in signers][:MAX_ASKED]
            if not wave:
                if not spare_waves or signers.issuperset(life.last_members):
                    break
                wave, spare_waves = others[:MAX_ASKED], spare_waves - 1
            asked.update(wave)
            await self._merge_with(wave, until)
        silent, size = asked - self._merged_at.keys(), self.record.size
        others = [p for p in life.runtime.neighbours() or life.runtime.others() if p not in silent]
        behind = [peer for peer in others if self._merged_at.get(peer, 0) < size]
        await self._merge_with(behind[:MAX_ASKED], now() + LEAST_CLOSING)

    def _last_signers(self) -> set[PeerId]:
        life = self._life
        is_shared = life.has_common_model
        return self.record.signers(life.round - 1, life.base_hash if is_shared else None)

    async def _collect_from_neighbours(self, until: float) -> None:
        """Merge with a few neighbours at a time, for as long as that brings last signatures.

        All members do so at once, so the signatures spread without any new connection.
        """
        runtime = self._life.runtime
        if len(runtime.others()) <= MAX_ASKED:
            return  # to ask them all at once is quicker
        before: set[PeerId] = set()
        while (signers := self._last_signers()) != before and self._requests.now() < until:
            if signers.issuperset(runtime.others()):
                return
            before = signers
            neighbours = followers(self._context.local, runtime.neighbours(), MAX_MEMBERS)
            neighbours.sort(key=lambda peer: (peer in signers, self._merged_at.get(peer, 0)))
            if signers.issuperset(neighbours):
                await runtime.sleep(NEIGHBOUR_PAUSE)
            wave = [peer for peer in neighbours if peer not in self._underway][:FIRST_WAVE]
            await self._merge_with(wave, min(until, self._requests.now() + NEIGHBOUR_PAUSE))

    async def _merge_with(self, members: Collection[PeerId], until: float) -> None:
        for member in members:
            self._begin_merge(member)
        requests, live = self._requests, self._life.runtime.others
        while self._underway.intersection(members, live()) and (left := until - requests.now()) > 0:
            await requests.wait(min(left, 1.0))
