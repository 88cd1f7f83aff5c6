"""Passes a site's address on to its next peer, in a program that runs several experiments.

A peer without ``storage.state_dir`` gets the key, the ports and the secret of the last such peer of
its process that had the same place in the network. It has none of that peer's state, so it must
never enter that peer's swarm: it could sign a second update for a round.
"""

import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.terms.genesis import MAX_EXPERIMENTS, Genesis
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.node.site_key import KEY_FILE
from p2pfl_torrent.peer.node.site_secret import given_secret
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo, parse_nodes
from p2pfl_torrent.store import replace_file
from p2pfl_torrent.store.restart_files import PORTS_FILE
from p2pfl_torrent.store.stored_secret import RECEIVED_FILE, SECRET_FILE
from p2pfl_torrent.system.files import read_file
from p2pfl_torrent.system.processes import after_fork_in_child

SECRET_FILES = (SECRET_FILE, RECEIVED_FILE)
ADDRESS_FILES = (KEY_FILE, PORTS_FILE, *SECRET_FILES)

_COUNTS = "The other sites are in experiment {theirs} of their program, and this site in {ours}."
IS_BEHIND = (
    f"{_COUNTS} It does not join, since it would train on another fold or setting. Start all sites "
    "again. If this site does belong in that experiment, give it a state_dir."
)
MAY_DIFFER = (
    f"{_COUNTS} It joins them all the same. If the programs go through folds or settings, these no "
    "longer match: start all sites again."
)


@dataclass(frozen=True, slots=True)
class Series:
    """What a site's earlier experiments in this process have left for the next one.

    Attributes:
        files: the content of ``ADDRESS_FILES``, by name.
        numbers: the ``Genesis.experiment`` of the latest swarm with each name.
        past: the ids of the swarms that the site has left for good.
        interrupted: the id of a swarm in which it has failed, and which it may join with a new key.
    """

    files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    numbers: Mapping[str, int] = field(default_factory=dict)
    past: frozenset[bytes] = frozenset()
    interrupted: bytes = b""

    def next_number(self, swarm_name: str) -> int:
        """Return the number of the site's next experiment with this name, from 1."""
        return self.numbers.get(swarm_name, 0) % MAX_EXPERIMENTS + 1

    def pass_address(self, config: PeerConfig, state_dir: Path) -> None:
        """Write the address into a new state directory, without a secret if the site has one."""
        is_given = config.security.admission != "secret" or bool(given_secret(config))
        for name, data in self.files.items():
            if not (is_given and name in SECRET_FILES):
                replace_file(state_dir / name, [data])

    def with_address(self, state_dir: Path) -> Series:
        """Return a copy with the address that is stored in a directory, if there is one."""
        files = {}
        for name in ADDRESS_FILES:
            with suppress(OSError):
                files[name] = read_file(state_dir / name)
        return replace(self, files=files) if KEY_FILE in files else self

    def after(self, genesis: Genesis, *, may_rejoin: bool) -> Series:
        """Return the series after the site has taken part in a swarm.

        Args:
            may_rejoin: whether the next peer may be another attempt at the same experiment.
        """
        numbers = {**self.numbers, genesis.terms.name: genesis.experiment}
        if not may_rejoin:
            return Series(self.files, numbers, self.past | {genesis.swarm_id})
        secret = {name: data for name, data in self.files.items() if name in SECRET_FILES}
        return Series(secret, numbers, self.past, genesis.swarm_id)

    def check_number(self, swarm: SwarmInfo) -> str:
        """Return a warning if a swarm has another number than the site's next experiment.

        A notebook counts on while its partner's script starts anew, so that is no error by itself.

        Raises:
            JoinError: the site has missed an experiment, or was started again during a later one.
        """
        genesis = swarm.genesis
        ours = self.next_number(genesis.terms.name)
        if genesis.experiment == ours or genesis.swarm_id == self.interrupted:
            return ""
        if genesis.experiment > ours and (ours > 1 or _has_trained(swarm)):
            raise JoinError(IS_BEHIND.format(theirs=genesis.experiment, ours=ours))
        return MAY_DIFFER.format(theirs=genesis.experiment, ours=ours)


NO_SERIES = Series()


def _has_trained(swarm: SwarmInfo) -> bool:
    """Whether round 1 has had enough members. Unlike ``has_started``, it counts those that left."""
    table = MemberTable(swarm.genesis.swarm_id, verify)
    table.merge(swarm.statements)
    trained = sum(record.joined_round > 0 for record in table)
    return swarm.has_started or trained >= swarm.genesis.terms.rounds.client_num


class IdleSites:
    """The series of this process's sites that have no peer at present. For any thread."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all sites. A forked child must not use its parent's keys."""
        self._series: dict[object, list[Series]] = {}
        self._lock = threading.Lock()

    def take(self, config: PeerConfig) -> Series:
        """Remove and return the series that a peer continues; an empty one if it is a new site."""
        with self._lock:
            idle = self._series.get(_place(config))
            return idle.pop() if idle else NO_SERIES

    def put(self, config: PeerConfig, series: Series) -> None:
        """Keep a series for the site's next peer."""
        if config.bittorrent.enable and series != NO_SERIES:
            with self._lock:
                self._series.setdefault(_place(config), []).append(series)


def _place(config: PeerConfig) -> object:
    """Return the settings that tell the sites of one process apart."""
    network = config.network
    nodes = frozenset(parse_nodes(network.bootstrap))
    names = config.swarm.site_name, config.task.part
    return config.bittorrent.enable, nodes, tuple(network.listen), network.lan, names


idle_sites = IdleSites()
after_fork_in_child(idle_sites.reset)
