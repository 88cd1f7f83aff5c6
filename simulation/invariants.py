"""What must hold in every simulated run, whatever faults happen: one method for each invariant.

``InvariantChecker`` calls them at the events that can break them. The first line of each docstring
is also in ``tests/README.md``.
"""

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.round_clock import quorum
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.lifecycle.gathering import Gathering, members_needed
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committee_route import CommitteeRoute
from p2pfl_torrent.core.seals.succession import grace_seconds
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import Have
from p2pfl_torrent.core.user_events import DeadlineSet, WarningIssued
from simulation.faulty_network import FaultyNetwork
from simulation.layered_arithmetic import arithmetic_for
from simulation.simulated_process import SimulatedProcess

DETECTION_SECONDS = 20.0  # within which all members that can must know that one has died
IDLE_OVERTIME = 10.5  # seconds without a piece, as a holder that has died still owes some
MAX_QUEUED = 64  # waiting requests of one fetcher
MAX_ROUNDS = 6  # whose updates a machine may know: the current round, the next, and four old ones


class InvariantViolation(P2PFLError):
    """An invariant does not hold. The message says which one, at which peer and when."""


class Invariants:
    """The invariants, and the facts about all peers that they are checked against.

    Args:
        is_ample: whether all links can carry a round's updates well before its deadline.

    Attributes:
        exchange_limits: for each peer in an exchange, when that must be over by the peer's clock.
        published: round -> peers that have published their update, and when.
        killed_at: peers that are dead, and since when.
        merged_models: what was merged -> the peer that merged it first, and its model's hash.
        models: round -> hashes of the models that peers ended it with.
        disturbed_rounds: rounds during which a fault was open, or a roster was wrong.
        missed: for each peer, the last round that it missed.
        signed: for each peer and round, the update that was signed first.
        merged_updates: hash of a model -> the updates that were merged into it.
        has_liars: whether a peer that cheats has signed averages.
        arithmetic: the invariants about values.
        final_models: the final model of each peer that finished the run without a warning.
        opened_sums: (round, chunk) -> the updates in its sum.
    """

    def __init__(self, network: FaultyNetwork, *, is_ample: bool) -> None:
        self.network = network
        self.terms = network.genesis.terms.rounds
        self.is_ample = is_ample
        self.has_liars = False
        self.exchange_limits: dict[PeerId, float] = {}
        self.published: dict[int, dict[PeerId, float]] = {}
        self.killed_at: dict[PeerId, float] = {}
        self.merged_models: dict[object, tuple[PeerId, bytes]] = {}
        self.models: dict[int, set[bytes]] = {}
        self.disturbed_rounds: set[int] = set()
        self.missed: dict[PeerId, int] = {}
        self.signed: dict[tuple[PeerId, int], UpdateId] = {}
        self.merged_updates: dict[bytes, frozenset[UpdateId]] = {}
        sums = network.genesis.terms.secure_sums
        step = 0.0 if sums is None else sums.range / ((2**31 - 1) // self.terms.client_num)
        self.arithmetic = arithmetic_for(network.plan, step)
        self.opened_sums: dict[tuple[int, int], set[UpdateId]] = {}
        self.final_models: dict[PeerId, bytes] = {}

    def _violation(self, process: SimulatedProcess, text: str) -> InvariantViolation:
        where = f"{process.name} in round {process.round} at {self.network.now:.3f} s"
        return InvariantViolation(f"{text}: {where}")

    def _were_calm(self, last: int, number: int) -> bool:
        """Whether the ``number`` rounds up to ``last`` were not disturbed."""
        return self.disturbed_rounds.isdisjoint(range(last - number + 1, last + 1))

    # --- when a round begins -------------------------------------------------------------------

    def begins_with_the_others(self, process: SimulatedProcess, round: int) -> None:
        """No run begins or resumes while members are missing that may still come in time."""
        others = [member for member in process.members.values() if member.peer != process.name]
        has_begun = any(member.joined_round > 1 for member in others) or process.has_found_round
        if has_begun or self._reachable_rounds(process):
            return
        leavers = map(self.network.process, process.membership.left_at_start)
        if any(leaver.round == round for leaver in leavers):
            return  # that member had begun the round before it left
        needed = members_needed(self.terms, process.disk.recent_members())
        # Some may have left again while this peer waited for its connections to them.
        present = max(process.most_members, Gathering.of(process.membership, round).here)
        if present < needed and process.now < process.joined_at + self.terms.join_timeout:
            raise self._violation(process, f"the run began with {present} of {needed} members")

    def joins_the_current_round(self, process: SimulatedProcess, round: int) -> None:
        """No peer that joins begins two or more rounds behind a quorum of the others."""
        if process.thawed_at > 0:
            return  # it chose the round before it was frozen
        others = self._reachable_rounds(process)
        ahead = sum(reached > round + 1 for reached in others)
        if ahead >= quorum(self.terms, len(others)):
            raise self._violation(
                process, f"a peer joined in round {round}, the others are in {others}"
            )

    def _reachable_rounds(self, process: SimulatedProcess) -> list[int]:
        """Return the rounds of all other peers that this one can ask."""
        return [
            other.round
            for other in self.network.running()
            if other is not process and other.round and not other.has_left
            if self.network.reaches(process.name, other.name)
        ]

    def leaves_a_missed_round(self, process: SimulatedProcess, round: int) -> None:
        """No peer begins a round again that it has missed."""
        if round <= self.missed.get(process.name, 0):
            raise self._violation(process, f"a peer began round {round}, which it had missed")

    def signs_one_update(self, process: SimulatedProcess, manifest: Manifest) -> None:
        """No peer signs two updates for one round, unless a fault makes it do so."""
        key = process.name, manifest.round
        if self.signed.setdefault(key, manifest.update) != manifest.update and not process.has_lied:
            raise self._violation(
                process, f"a peer signed a second update for round {manifest.round}"
            )

    # --- during a round ------------------------------------------------------------------------

    def waits_no_longer(self, process: SimulatedProcess) -> None:
        """No peer waits longer than its deadline with the extension, except to download."""
        if process.thawed_at == self.network.now:
            return  # its own timers are among the events that have waited
        limit = self.exchange_limits.get(process.name)
        state = process.machine.state
        if limit is not None and state.clock is not None and state.terms.secure_sums is not None:
            # The deadline stands still while too few members remain for a secure sum.
            limit = state.clock.after(state.clock.began_at, limit - state.clock.began_at)
        if limit is None or process.now <= limit:
            return
        idle = min(process.now - limit, self.network.now - process.receives_until)
        has_seals = process.machine.mode.has_common_model
        if has_seals:  # a decider and its successor may both have failed
            idle -= 2 * grace_seconds(self.terms.exchange_timeout)
        if not has_seals or idle > IDLE_OVERTIME:
            raise self._violation(process, "a peer waits past its deadline and the extension")

    def opens_by_quorum(self, process: SimulatedProcess, event: DeadlineSet) -> None:
        """No exchange window opens early before a quorum of the members has published."""
        if event.why != "quorum":
            return
        members = process.machine.state.training(process.machine.group.members.keys())
        number = len(self.published.get(event.round, {}).keys() & members)
        if number < quorum(self.terms, len(members)):
            raise self._violation(process, f"a window opened when {number} had published")

    def offers_what_it_has(self, process: SimulatedProcess, have: Have) -> None:
        """No peer announces a chunk before it has all of it and has verified it."""
        known = process.machine.registry.get(UpdateId(have.update))
        if known is None or not all(chunk in known.held for chunk in have.chunks):
            chunks = ", ".join(map(str, have.chunks))
            raise self._violation(process, f"a peer announced chunk {chunks} without having it")

    def drops_no_honest_peer(self, process: SimulatedProcess, drop: ev.Drop) -> None:
        """No peer is banned, except for corrupt data or for two updates in one round."""
        if not self.network.process(drop.peer).has_lied:
            raise self._violation(process, f"{drop.peer} was banned: {drop.reason}")

    def keeps_within_bounds(self, process: SimulatedProcess) -> None:
        """Queued requests and known updates stay within their limits."""
        for peer in self.network.connected.get(process.name, {}):
            if process.machine.uploader.num_queued(peer) > MAX_QUEUED:
                raise self._violation(process, f"too many requests of {peer} are queued")
        known = sum(not each.manifest.has_averages for each in process.machine.registry)
        if known > MAX_ROUNDS * len(self.network.nodes):
            raise self._violation(process, f"a peer knows {known} updates, which are too many")

    # --- when a round is over ------------------------------------------------------------------

    def waits_for_nobody_dead(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """No peer waits for a member that died long ago, unless it could not know that."""
        since = self.network.now - DETECTION_SECONDS
        if self.network.is_partitioned or process.thawed_at > since:
            return
        for peer in close.missing:
            if self.killed_at.get(peer, since) < since:
                raise self._violation(process, f"a peer waited for {peer}, which is dead")

    def keeps_who_works(self, process: SimulatedProcess) -> None:
        """No peer takes its program for stuck unless that hangs."""
        if process.hangs_until < self.network.now:
            raise self._violation(process, "a peer that works has left the roster")

    def ends_complete(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """A round without faults ends complete, if those before it had none either."""
        before = max(1, self.terms.max_staleness)
        is_calm = self.is_ample and self._were_calm(close.round, 1 + before)
        if is_calm and (close.closed_by != "complete" or close.completeness < 1.0):
            raise self._violation(
                process, f"a round without faults ended incomplete ({close.closed_by})"
            )

    def counts_what_was_signed(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """No chunk is merged that differs from what its owner signed."""
        merged = [(each.manifest.update, k) for each in close.contributions for k in each.chunks]
        if close.averages is not None:
            merged = [(update, k) for k, (_, update, _) in close.averages.items() if update]
        for update, chunk in merged:
            manifest = process.manifests[update]
            if self.network.as_signed(update, chunk, manifest.entries[chunk], process) is None:
                owner = manifest.owner
                raise self._violation(
                    process, f"merged chunk {chunk} of {owner} is not what {owner} signed"
                )

    def takes_true_averages(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """No average with two signatures is wrong, unless both signers cheat."""
        route = process.machine.route
        if not isinstance(route, CommitteeRoute) or close.averages is None:
            return
        for chunk, (_, copy, _) in close.averages.items():
            averages = route.levels[-1].tally.averages(chunk)
            average = next(each for each in averages if copy in each.signatures.values())
            signers = map(self.network.process, average.signatures)
            if copy and average.is_confirmed and not all(signer.has_lied for signer in signers):
                if not self.arithmetic.is_true_average(
                    process, copy, chunk, has_liars=self.has_liars
                ):
                    raise self._violation(process, f"the average of chunk {chunk} is wrong")

    def opens_one_exact_sum(self, process: SimulatedProcess, manifest: Manifest) -> None:
        """With secure sums, a chunk has one sum in a round at most: exact, and of enough owners."""
        terms = self.network.genesis.terms.secure_sums
        for chunk, sources in manifest.sources.items():
            if terms is None or not sources:
                continue
            if self.opened_sums.setdefault((manifest.round, chunk), set(sources)) != set(sources):
                raise self._violation(process, f"two sums of chunk {chunk} were opened")
            if len(sources) < terms.needed:
                raise self._violation(process, f"a sum of {len(sources)} updates was opened")

    def counts_once(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """No peer merges an update twice, or two updates of one owner for one round."""
        seen: set[tuple[PeerId, int]] = set()
        for contribution in close.contributions:
            owner, round = contribution.manifest.owner, contribution.manifest.round
            merged_in = process.disk.merged_in.get(contribution.manifest.update, close.round)
            if merged_in != close.round or (owner, round) in seen:
                raise self._violation(
                    process, f"{owner}'s update of round {round} was merged twice"
                )
            seen.add((owner, round))

    def counts_what_is_young(self, process: SimulatedProcess, close: ev.CloseRound) -> None:
        """No update is merged that is older than `max_staleness` allows, or of a later round."""
        for contribution in close.contributions:
            owner, round = contribution.manifest.owner, contribution.manifest.round
            if not 0 <= close.round - round <= self.terms.max_staleness:
                raise self._violation(
                    process, f"{owner}'s update of round {round} was merged in {close.round}"
                )

    def has_the_same_bits(
        self, process: SimulatedProcess, close: ev.CloseRound, start: bytes, model: bytes
    ) -> None:
        """Peers that merged the same chunks have the same model, bit for bit."""
        merged: object = tuple(
            (
                contribution.manifest.update,
                contribution.weight,
                contribution.chunks,
                tuple(sorted(contribution.substitutes.items())),
            )
            for contribution in sorted(close.contributions, key=lambda each: each.manifest.update)
        )
        if close.averages is not None:
            merged = tuple(close.averages.items())
        first, first_model = self.merged_models.setdefault((merged, start), (process.name, model))
        if first_model != model:
            raise self._violation(process, f"the same chunks gave {first} another model")

    def merges_nothing_twice(
        self, process: SimulatedProcess, close: ev.CloseRound, model: bytes
    ) -> None:
        """No late update is merged into a model that has it."""
        start = process.life.base_hash
        contained = self.merged_updates.get(start, frozenset())
        for contribution in close.contributions:
            if contribution.manifest.update in contained:
                owner, round = contribution.manifest.owner, contribution.manifest.round
                raise self._violation(
                    process, f"the model already contained {owner}'s update of round {round}"
                )
        merged = {contribution.manifest.update for contribution in close.contributions}
        if model != start:  # a round with too few updates leaves the model as it was
            self.merged_updates.setdefault(model, contained | merged)

    def waits_before_it_ends_alone(self, process: SimulatedProcess, seconds: float) -> None:
        """No peer finishes the run alone before it has waited for the others."""
        if seconds < process.life.patience.members:
            raise self._violation(process, f"a peer finished the run alone after {seconds:.0f} s")

    def converges(self, process: SimulatedProcess, round: int) -> None:
        """After 2 + `max_staleness` rounds without faults, all peers have the same model."""
        if not process.machine.mode.has_common_model:
            return
        is_calm = self.is_ample and self._were_calm(round, 2 + self.terms.max_staleness)
        if is_calm and len(self.models[round]) > 1:
            raise self._violation(process, "the peers' models differ after rounds without faults")

    def goes_on(self, process: SimulatedProcess, round: int) -> None:
        """No peer repeats or loses a round that it has finished, while it keeps its disk."""
        last = max(process.disk.finished, default=0)
        if round != last + 1:
            raise self._violation(process, f"a peer began round {round} after finishing {last}")

    def ends_with_the_others(self, process: SimulatedProcess) -> None:
        """All peers that finish the run without a warning have the same model."""
        warnings = (event for event in process.events if isinstance(event, WarningIssued))
        is_warned = any(warning.topic == FINAL_MODEL for warning in warnings)
        if process.machine.mode.has_common_model and not is_warned:
            self.final_models[process.name] = process.life.base_hash
        if len(set(self.final_models.values())) > 1:
            raise self._violation(process, "a peer finished with another model, and no warning")

    # --- some time after the last fault --------------------------------------------------------

    def knows_everybody(self, process: SimulatedProcess, members: set[PeerId]) -> None:
        """In the end, every member knows all live members and no others."""
        for known in (process.members.keys(), process.machine.live.keys()):
            if process.is_training and known != members:
                wrong = ", ".join(sorted(known ^ members))
                raise self._violation(process, f"the roster is wrong about {wrong}")

    def has_its_answers(self, process: SimulatedProcess) -> None:
        """In the end, every request has been answered, or has timed out."""
        for peer in self.network.connected.get(process.name, {}):
            number = self.network.unanswered_by(process.name, peer)
            if number or process.machine.picker.open_requests(peer):
                raise self._violation(process, f"{peer} has not answered {number} requests")

    def has_the_final_model(self, process: SimulatedProcess, other: SimulatedProcess) -> None:
        """In the end, all members have one model, at the latest after all were started again."""
        is_same = process.life.base_hash == other.life.base_hash
        if process.machine.mode.has_common_model and not is_same:
            raise self._violation(process, f"the final model differs from that of {other.name}")
