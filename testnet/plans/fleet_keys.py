"""Chooses a fleet's secret, and its nodes' keys: those of all virtual fleets, or the user's own."""

from collections.abc import Callable
from pathlib import Path

from p2pfl_torrent.cli import program_copy
from p2pfl_torrent.config.swarm_secret import launcher_variables, new_secret
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.identity import Identity, virtual_seed
from p2pfl_torrent.store.stored_secret import load_secret, save_secret
from testnet.backends import BOOTSTRAP
from testnet.plans.plan import Plan

VIRTUAL_SECRET = "virtualfleetshavenorealsocketsxx"


def peer_ids(count: int, *, has_virtual_keys: bool) -> list[PeerId]:
    """Return the PeerIds of a fleet's peers, in the order of their numbers."""
    numbers = range(1, count + 1)
    if has_virtual_keys:
        return [PeerId(Identity(virtual_seed(number)).peer_id) for number in numbers]
    from p2pfl_torrent.peer.setup.rehearsal_keys import RehearsalKeys  # slow to import

    return list(map(RehearsalKeys.load().peer_id, numbers))


def store_bootstrap_key(plan: Plan, state_of: Callable[[str], Path]) -> None:
    """Store a virtual bootstrap node's key. Real peers would not refuse one that it drew itself."""
    if plan.is_virtual:
        _store_virtual_key(0, state_of(BOOTSTRAP))


def store_secret(plan: Plan, state_of: Callable[[str], Path]) -> None:
    """Store the fleet's secret. That of a virtual fleet is fixed, so that its messages repeat."""
    folder = state_of(BOOTSTRAP)
    folder.mkdir(0o700, parents=True, exist_ok=True)
    save_secret(folder, VIRTUAL_SECRET if plan.is_virtual else new_secret())


def secret_variable(state_of: Callable[[str], Path]) -> dict[str, str]:
    """Return the variables that give a node the secret. As an argument, ``ps`` would show it."""
    return launcher_variables(load_secret(state_of(BOOTSTRAP)))


def store_peer_keys(
    plan: Plan, state_of: Callable[[str], Path], warn: Callable[[str], None]
) -> dict[str, str]:
    """Put each peer's key into its state directory, and return the PeerIds by name."""
    if not plan.has_virtual_keys:
        return program_copy.store_keys(
            {peer.name: state_of(peer.name) for peer in plan.peers}, warn
        )
    return {peer.name: _store_virtual_key(peer.number, state_of(peer.name)) for peer in plan.peers}


def _store_virtual_key(number: int, state_dir: Path) -> PeerId:
    from p2pfl_torrent.peer.peer_identity import identity_of  # slow to import

    return identity_of(state_dir, Identity(virtual_seed(number)))
