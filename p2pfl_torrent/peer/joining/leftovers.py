"""Finds out what a site has left in a temporary state directory, and whether its swarm still runs.

Nothing here locks, changes or uses the key of a directory: its own site may be starting too.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

import trio

from p2pfl_torrent.core.peers import CIRCUIT, is_hidden, relays_in
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.overlay.addresses import ip_of, is_loopback, local_interfaces
from p2pfl_torrent.overlay.connection.dialing import MAX_ADDRESSES, OTHER_KEY, DialError
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.node.swarm_discovery import load_known_members, parse_nodes
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.restart_files import load_plans
from p2pfl_torrent.store.stored_genesis import last_stored_round, seconds_in_swarm
from p2pfl_torrent.store.temporary_state import Origin, OtherState, TemporaryState

PROBE_SECONDS = 3.0  # for all members together; Windows reports a closed port after two
MAX_DIALS = 32  # at a time
LONG_RUN = 600.0  # seconds of work from which a failed try is worth more than the newest one
MAX_LONG_RUNS = 3  # of one program that are kept


class Status(Enum):
    """What a dial shows of a member, or of a swarm."""

    RUNS = auto()
    ENDED = auto()
    UNKNOWN = auto()


@dataclass(slots=True, eq=False)
class Leftover:
    """A temporary state directory that no process has.

    Attributes:
        genesis: None if the site had found no swarm, or the file is damaged.
        last_round: the last one that the site has finished; 0 if it has only published for round 1,
            and None before that.
        members: the addresses of the other members.
        statuses: of those members, after ``probe``.
    """

    state: OtherState
    genesis: Genesis | None
    last_round: int | None
    members: dict[str, list[str]]
    statuses: dict[str, Status] = field(default_factory=dict)

    @classmethod
    def read(cls, state: OtherState) -> Leftover:
        """Read a directory, as far as it is undamaged."""
        genesis = None
        with suppress(StoreError):
            genesis = load_genesis(state.path)
        members = {str(peer): addrs for peer, addrs in load_known_members(state.path).items()}
        return cls(state, genesis, last_stored_round(state.path), members)

    @property
    def path(self) -> Path:
        return self.state.path

    @property
    def origin(self) -> Origin:
        return self.state.origin

    @property
    def has_met_others(self) -> bool:
        """Whether a swarm may be waiting for this site."""
        return self.last_round is not None or bool(self.members)

    @property
    def status(self) -> Status:
        """Whether the swarm runs. It has ended only if every member is known to be gone."""
        statuses = {self._status_of(member) for member in self.members}
        if Status.RUNS in statuses:
            return Status.RUNS
        is_unstored = not self.members and self.last_round is not None
        is_unknown = Status.UNKNOWN in statuses or (is_unstored and not self.origin.was_alone)
        return Status.UNKNOWN if is_unknown else Status.ENDED

    def _status_of(self, member: str) -> Status:
        status = self.statuses.get(member, Status.UNKNOWN)
        addrs = self.members[member]
        is_local_swarm = all(map(_is_local, self.members.values()))
        is_dialable = not is_hidden(addrs) and (is_local_swarm or not all(map(is_loopback, addrs)))
        if is_dialable or status is Status.RUNS:
            return status
        # The site has waited in vain for this member to dial it, or the member's relays are gone.
        has_lost_relays = {self.statuses.get(relay) for relay in relays_in(addrs)} == {Status.ENDED}
        return Status.ENDED if self.origin.was_alone or has_lost_relays else Status.UNKNOWN

    def has_step(self, step: int) -> bool:
        """Whether the site can have saved a checkpoint at this step."""
        plans = load_plans(self.path)
        if plans is None or self.genesis is None:
            return False
        round = (self.last_round or 0) + 1 + self.genesis.terms.overlap
        return step <= plans.current.end_of(round)

    def silent_local_members(self) -> set[str]:
        """Return the members that were on this machine, and do not answer."""
        local = (member for member, addrs in self.members.items() if self._is_here(addrs))
        return {member for member in local if self.statuses.get(member) is not Status.RUNS}

    def _is_here(self, addrs: Sequence[str]) -> bool:
        own = {each.ip for each in local_interfaces() if not each.is_loopback}
        return not is_hidden(addrs) and (_is_local(addrs) or bool(own & set(map(ip_of, addrs))))


def _is_local(addrs: Sequence[str]) -> bool:
    return not is_hidden(addrs) and all(map(is_loopback, addrs))


async def probe(leftovers: Sequence[Leftover]) -> None:
    """Dial the members of these leftovers with a new key, and set their ``statuses``.

    The handshake shows that a member's key is running. No stream is opened.
    """
    places: dict[str, set[str]] = {}
    for leftover in leftovers:
        configured = {str(peer): each for peer, each in parse_nodes(leftover.origin.nodes).items()}
        for member, addrs in leftover.members.items():
            direct = [each for each in addrs[:MAX_ADDRESSES] if CIRCUIT not in each]
            places.setdefault(member, set()).update(direct, configured.get(member, ()))
    if not any(places.values()):
        return
    results: dict[tuple[str, str], Status] = {}
    dials = trio.CapacityLimiter(MAX_DIALS)

    async def dial(host: Host, member: str, address: str) -> None:
        async with dials:
            results[member, address] = await _dial(host, member, address)

    async with open_host(Identity.ephemeral(), []) as host:
        with trio.move_on_after(PROBE_SECONDS):
            async with trio.open_nursery() as nursery:
                for member, addresses in places.items():
                    for address in sorted(addresses):
                        nursery.start_soon(dial, host, member, address)
    for leftover in leftovers:
        for member in leftover.members:
            found = {results.get((member, each), Status.UNKNOWN) for each in places[member]}
            if Status.RUNS in found or found == {Status.ENDED}:
                leftover.statuses[member] = Status.RUNS if Status.RUNS in found else Status.ENDED


async def _dial(host: Host, member: str, address: str) -> Status:
    try:
        await host.connector.dial(member, [address])
    except DialError as error:
        is_gone = OTHER_KEY in str(error) or "refused" in str(error)
        return Status.ENDED if is_gone else Status.UNKNOWN
    return Status.RUNS


def superseded_tries(leftovers: Sequence[Leftover]) -> list[Leftover]:
    """Return those of one program's leftovers that the user is unlikely to go on from.

    All directories of a swarm stay or go together. The newest swarm stays, and so do the newest one
    with any result, and the longest runs.
    """
    newest_first = sorted(leftovers, key=lambda each: each.state.idle_seconds)
    with_results = [each for each in newest_first if each.last_round is not None]
    seconds = {each: seconds_in_swarm(each.path) for each in with_results}
    longest_first = sorted(with_results, key=seconds.__getitem__, reverse=True)
    long_runs = dict.fromkeys(_run_of(each) for each in longest_first if seconds[each] > LONG_RUN)
    kept = {*map(_run_of, [*newest_first[:1], *with_results[:1]]), *[*long_runs][:MAX_LONG_RUNS]}
    return [each for each in newest_first if _run_of(each) not in kept]


def _run_of(leftover: Leftover) -> bytes | Path:
    return leftover.path if leftover.genesis is None else leftover.genesis.swarm_id


def delete_if_ended(leftover: Leftover) -> None:
    """Delete a leftover that has been probed, unless its swarm may still run."""
    if leftover.status is Status.ENDED and (state := TemporaryState.take(leftover.state)):
        state.delete()
