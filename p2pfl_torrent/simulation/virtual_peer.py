"""The program of a simulated user, and the part of the library that carries out its rounds.

A ``VirtualPeer`` joins the run, trains, exchanges and averages as its ``Lifecycle`` decides, which
is the one of real peers. Its methods are those that a ``Lifecycle`` needs, on virtual time. The
``SimulatedProcess`` that it runs in has the network connections and the other machines.

Training moves half of each weight towards values of this peer's own, so that a model shows which
updates it contains.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from msgspec.structs import replace

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.lifecycle.final_handover import FinalHandover
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle, Patience
from p2pfl_torrent.core.lifecycle.runtime import OwnState, TakenState
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import encode_plain_chunk
from p2pfl_torrent.core.model.tensors import Array, Arrays, model_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.reduce.masked_jobs import start_of_most
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.round_closing import other_start
from p2pfl_torrent.core.rounds.state_votes import MAX_ASKED, Claim
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.simulation.simulated_disk import SimulatedDisk
from p2pfl_torrent.simulation.simulated_sums import SimulatedSums
from p2pfl_torrent.simulation.simulated_updates import average_round, sign_update

if TYPE_CHECKING:
    from p2pfl_torrent.simulation.faulty_network import FaultyNetwork
    from p2pfl_torrent.simulation.simulated_process import SimulatedProcess

TAKEN = "late"  # ``closed_by`` of a round whose result came from other members
POLL_INTERVAL = 0.2  # seconds between two checks of a condition that causes no event
AVERAGING_SECONDS = 0.05
PATIENCE = Patience(edges=30.0, members=120.0, linger=10.0)  # the configuration's defaults

# --- coroutines on virtual time ----------------------------------------------------------------

Wake = Callable[[Any], None]
"""Continues a suspended coroutine. Its argument is what ``suspend`` returns there."""


@types.coroutine
def _suspend(register: Callable[[Wake], object]) -> Generator[Callable[[Wake], object], Any, Any]:
    return (yield register)


async def suspend(register: Callable[[Wake], object]) -> Any:
    """Suspend the calling coroutine until it is woken, and return the value given to ``Wake``.

    Args:
        register: gets the ``Wake``, which must be called once.
    """
    return await _suspend(register)


def run_task(coroutine: Coroutine[Any, Any, object]) -> None:
    """Run a coroutine until it is suspended. The code that wakes it then runs it further."""

    def wake(value: Any) -> None:
        try:
            register = coroutine.send(value)
        except StopIteration:
            return
        cast(Callable[[Wake], object], register)(wake)

    wake(None)


# --- the peer ----------------------------------------------------------------------------------


class VirtualPeer:
    """The program in one process of a peer.

    Implements ``core.lifecycle.runtime.Runtime``, where the methods are described.

    Args:
        start: the initial weights of the run.
        target: the values towards which this peer's training moves the weights.
        training_seconds: returns the duration of a round's training.
        leaves: whether the program ends after the last round.
        allowlist: the members, if updates are masked for secure sums.
    """

    def __init__(
        self,
        process: SimulatedProcess,
        disk: SimulatedDisk,
        start: Arrays,
        target: Arrays,
        training_seconds: Callable[[int], float],
        *,
        leaves: bool,
        allowlist: tuple[PeerId, ...] = (),
    ) -> None:
        self.disk = disk
        self._process = process
        self._network: FaultyNetwork = process.network
        self._start = start
        self._target = target
        self._training_seconds = training_seconds
        self._leaves = leaves
        self._state_bytes_sent = 0
        self._contained: dict[PeerId, tuple[bytes, ...]] = {}
        self._outcome: ev.CloseRound | ev.MissedRound | None = None
        self._wake_on_outcome: Wake | None = None
        terms = self._network.genesis.terms
        self._aggregator = make_aggregator(terms.aggregator, terms.aggregation)
        self._state_spec = self._aggregator.state_spec(self._network.layout.spec)
        self.sums = SimulatedSums(process, allowlist, self.sleep) if allowlist else None
        self.life = Lifecycle(
            self,
            process.machine,
            process.membership,
            self._network.genesis,
            PATIENCE,
            is_networked=True,
            recent_members=lambda: self.disk.recent_members(),
            sums=None if self.sums is None else self.sums.rounds,
        )

    # --- the user's program ------------------------------------------------------------------

    def run(self) -> None:
        """Start the program."""
        run_task(self._program())

    async def _program(self) -> None:
        life, own = self.life, self._stored_state()
        if self.sums is not None:
            self.sums.machine.last_dealt = self.disk.dealt_round
        if own is not None:
            self._process.apply_effects(self._process.membership.set_resumable(own.round))
        was_finished = own is not None and own.round > life.total
        await self._find_swarm()
        while not life.round:
            try:
                self._process.joined_at = self.now()
                await JoinProcedure(life, own, has_bootstrap=True).run()
            except JoinError:
                pass  # the user starts the program again
        while life.round <= life.total:
            await self.sleep(self._training_seconds(life.round))
            await self._exchange()
        if self._leaves:
            await FinalHandover(life).run(is_restart=was_finished)
            self._network.checker.finished(self._process)
            self._process.leave()

    async def _find_swarm(self) -> None:
        """Get the members from the bootstrap node, or from any running member if it is down."""
        process, network = self._process, self._network
        bootstrap_node = process.rpc.bootstrap_node
        while not bootstrap_node.is_up:
            reachable = [
                other
                for other in network.running()
                if other is not process and not other.has_left
                if network.reaches(process.name, other.name)
            ]
            if reachable:
                member = process.rng.choice(reachable)
                statements = member.membership.statements()
                process.apply_effects(
                    process.membership.receive_statements(statements, member.name, process.now)
                )
                return
            await self.sleep(POLL_INTERVAL)
        statements = bootstrap_node.member_table.delta_for(b"")
        process.apply_effects(
            process.membership.receive_statements(statements, bootstrap_node.name, process.now)
        )

    async def _exchange(self) -> None:
        life, called_at = self.life, self.now()
        await life.prepare_exchange(has_data=True)
        if await life.publish(self._make_update):
            await life.close(self._merge)
        elif life.is_over_alone:
            self._network.checker.finishes_alone(self._process, self.now() - called_at)
            start = self.disk.states[life.base_hash]
            state = self._trained(life.round) if self.sums is None else start
            self._finish_round(life.round, "solo", state)
            life.begin(life.round + 1, model_hash(self._state_spec, state))

    # --- time and members --------------------------------------------------------------------

    def now(self) -> float:
        """See ``Runtime.now``."""
        return self._process.now

    async def sleep(self, seconds: float) -> None:
        """See ``Runtime.sleep``."""
        await suspend(lambda wake: self._wake_later(seconds, wake))

    def _wake_later(self, seconds: float, wake: Wake) -> None:
        self._network.later(self._process, seconds, lambda: wake(None))

    def emit(self, event: PeerEvent) -> None:
        """See ``Runtime.emit``."""
        self._process.events.append(event)

    def others(self) -> list[PeerId]:
        """See ``Runtime.others``."""
        connected = self._network.connected.get(self._process.name, {})
        others = self._process.members.keys() - {self._process.name}
        return sorted(others, key=lambda peer: (peer not in connected, peer))

    def neighbours(self) -> list[PeerId]:
        """See ``Runtime.neighbours``."""
        connected = self._network.connected.get(self._process.name, {})
        return [peer for peer in self.others() if peer in connected]

    def set_ready(self, round: int) -> None:
        """See ``Runtime.set_ready``."""
        self._process.apply_effects(self._process.membership.set_ready(round))

    async def open_edges(self, until: float) -> None:
        """See ``Runtime.open_edges``."""
        process = self._process
        process.draw_overlay()
        while (
            not process.wanted_neighbours() <= self._network.connected.get(process.name, {}).keys()
            and process.now < until
        ):
            await self.sleep(POLL_INTERVAL)

    def claim(self) -> Claim | None:
        """Return the round that this peer is in and its weights; None if it waits for members."""
        return None if self.life.is_waiting else (self.life.round, self.life.base_hash)

    async def ask_claims(
        self, members: Sequence[PeerId], patience: float
    ) -> Mapping[PeerId, Claim]:
        """See ``Runtime.ask_claims``. If any member does not answer, this takes ``patience``."""
        network, local = self._network, self._process.name
        asked = self._process.rng.sample(members, min(MAX_ASKED, len(members)))
        is_silent = any(network.is_silent(local, peer) for peer in asked)
        latency = max((network.links.latency(local, peer) for peer in asked), default=0.0)
        await self.sleep(patience if is_silent else min(patience, 4 * latency))
        claims = {
            peer: network.process(peer).peer.claim()
            for peer in asked
            if network.is_answering(local, peer)
        }
        found = {peer: claim for peer, claim in claims.items() if claim is not None}
        self._process.has_found_round |= any(round for round, _ in found.values())
        for peer in found:
            self._contained[peer] = network.process(peer).machine.contained_updates()
        return found

    def contained_at(self, member: PeerId) -> tuple[bytes, ...]:
        """See ``Runtime.contained_at``."""
        return self._contained.get(member, ())

    # --- weights from other members ----------------------------------------------------------

    async def fetch_state(
        self, holders: Callable[[], Sequence[PeerId]], base_hash: bytes, until: float
    ) -> dict[str, Array] | None:
        """See ``Runtime.fetch_state``. Tries one holder after the other."""
        for peer in holders():
            if self.now() < until:
                state = await self._fetch_from(peer, base_hash, until)
                if state is not None:
                    return dict(state)
        return None

    async def _fetch_from(self, peer: PeerId, base_hash: bytes, until: float) -> Arrays | None:
        """Fetch weights from one member; None if it lacks them, or fails during the download."""
        network, local = self._network, self._process.name
        other = network.process(peer)
        if not network.is_answering(local, peer):
            await self.sleep(4 * network.links.latency(local, peer))
            return None
        state = other.peer.disk.states.get(base_hash)
        _, arrives = network.links.carry(peer, local, self._state_spec.nbytes, network.now)
        seconds, left = arrives - network.now, until - self.now()
        await self.sleep(min(seconds, left))
        if state is None or seconds > left or not network.is_answering(local, peer):
            return None
        other.peer._state_bytes_sent += self._state_spec.nbytes
        return state

    def bytes_sent(self) -> int:
        """See ``Runtime.bytes_sent``."""
        return self._process.machine.uploader.bytes_uploaded + self._state_bytes_sent

    # --- the disk ----------------------------------------------------------------------------

    def _stored_state(self) -> OwnState | None:
        last = max(self.disk.finished, default=0)
        if not last:
            return None
        closed_by, base_hash = self.disk.finished[last]
        return OwnState(last + 1, base_hash, closed_by == TAKEN)

    def _finish_round(self, round: int, closed_by: str, state: Arrays) -> None:
        state_hash = model_hash(self._state_spec, state)
        self.disk.keep(state_hash, state)
        self.disk.finished[round] = closed_by, state_hash

    async def fetch_initial_state(self, until: float) -> OwnState | None:
        """See ``Runtime.fetch_initial_state``. Every simulated user has the same weights."""
        start = self._aggregator.first_state(self._network.layout.spec, self._start)
        start_hash = model_hash(self._state_spec, start)
        self.disk.keep(start_hash, start)
        return OwnState(1, start_hash)

    async def store_taken(self, taken: TakenState) -> None:
        """See ``Runtime.store_taken``."""
        self._finish_round(taken.round - 1, TAKEN, taken.arrays)
        self.disk.merged_in.update(dict.fromkeys(map(UpdateId, taken.contained), taken.round - 1))

    async def record_merged(self) -> None:
        """See ``Runtime.record_merged``."""
        machine = self._process.machine
        self.disk.merged_in.update(machine.registry.merged_before(machine.round))

    # --- rounds ------------------------------------------------------------------------------

    def begin_round(self, opened: ev.RoundOpened, base_hash: bytes) -> None:
        """See ``Runtime.begin_round``."""
        process, round = self._process, opened.round
        deleted = process.prune(round, self._network.genesis.terms.rounds)
        self._network.checker.round_begins(process, round)
        process.round, process.start = round, self.disk.states[base_hash]
        process.membership.round_changed(round)
        self._outcome = None
        self.feed(replace(opened, removed=deleted))
        process.round_begun()

    def feed(self, event: ev.ExchangeEvent) -> None:
        """See ``Runtime.feed``."""
        process = self._process
        if process.killed:
            return  # Python closes the coroutine of a killed process, which runs its `finally`
        if isinstance(event, ev.UpdateReady):
            self._network.checker.update_published(process, event.manifest)
        self._network.feed(process.name, event)

    async def outcome(self) -> ev.CloseRound | ev.MissedRound:
        """See ``Runtime.outcome``."""
        if self._outcome is None:
            await suspend(lambda wake: setattr(self, "_wake_on_outcome", wake))
        assert self._outcome is not None
        return self._outcome

    def exchange_over(self, outcome: ev.CloseRound | ev.MissedRound) -> None:
        """Called when the exchange machine has closed or missed the round."""
        self._outcome = outcome
        wake, self._wake_on_outcome = self._wake_on_outcome, None
        if wake is not None:  # not at once: the effects of the machine are still being applied
            self._wake_later(0.0, wake)

    async def _make_update(self) -> Manifest | None:
        """Sign this peer's update. A peer that equivocates also gossips a second one."""
        round = self.life.round
        if self.sums is not None:
            start, weight = self.disk.states[self.life.base_hash], 10 + self._process.number
            return await self.sums.make_update(self._trained(round), start, weight)
        if self._process.equivocates:
            other = self._sign_update(round, direction=-1)
            everything = Bitfield.full(len(other.entries))
            self.feed(ev.Restored(other, everything, {}, None))
            self._network.publish_manifest(self._process, other.encode())
        return self._sign_update(round)

    def _trained(self, round: int, direction: int = 1) -> dict[str, Array]:
        """Return the weights after this peer's training."""
        start = self.disk.states[self.life.base_hash]
        trained = {
            name: np.divide(np.add(start[name], np.multiply(target, direction * round)), 2)
            for name, target in self._target.items()
        }
        return {**start, **trained}

    def _sign_update(self, round: int, direction: int = 1) -> Manifest:
        process, layout = self._process, self._network.layout
        arrays = self._trained(round, direction)
        files = [encode_plain_chunk(layout, chunk.index, arrays) for chunk in layout.chunks]
        ranks = list(range(len(files)))
        process.rng.shuffle(ranks)
        return sign_update(
            self._network,
            process,
            round,
            files,
            base_hash=self.life.base_hash,
            num_samples=10 + process.number,
            ranks=ranks,
        )

    async def _merge(self, close: ev.CloseRound) -> bytes:
        """Average a closed round, store the result, and return its hash."""
        await self.sleep(AVERAGING_SECONDS)
        start_hash = await self._common_start(close)
        process, network = self._process, self._network
        start = self.disk.states[start_hash]
        merged, result = average_round(network, process, close, start, self._aggregator)
        new_hash = model_hash(self._state_spec, merged)
        depends_on_start = result.unmerged_chunks > 0 or self._aggregator.optimizer is not None
        network.checker.merged(process, close, start_hash if depends_on_start else b"", new_hash)
        self._finish_round(close.round, close.closed_by, merged)
        self.disk.members[close.round] = close.members
        for contribution in close.contributions:
            self.disk.merged_in[contribution.manifest.update] = close.round
        await self.record_merged()
        return new_hash

    async def _common_start(self, close: ev.CloseRound) -> bytes:
        """Return the hash of the start weights to average with.

        A server optimizer and secure sums need those that most members began the round with.
        """
        registry, base_hash = self._process.machine.registry, self.life.base_hash
        other = start_of_most(close, registry, self._network.layout, base_hash)
        if other is None and self._aggregator.optimizer is not None:
            other = other_start(close, base_hash)
        if other is not None:
            start_hash, owners = other
            state = await self.fetch_state(lambda: owners, start_hash, self.now() + POLL_INTERVAL)
            if state is not None:
                self.disk.keep(start_hash, state)
                return start_hash
        return self.life.base_hash
