"""Creates a peer's store and state machines for a swarm, and restores them after a restart.

`SwarmMember` connects them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial

import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.combination_checks import short_round_conflict
from p2pfl_torrent.config.open_keys import defaults_in_use, patience_of
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.lifecycle.gathering import RECENT_ROUNDS
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.own_activity import WorkSensor
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.plan import needs_only_own_start
from p2pfl_torrent.core.routes import MODES, route_of
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.picker import PickerPolicy
from p2pfl_torrent.core.transfer.upload_queue import UploadPolicy
from p2pfl_torrent.core.user_events import StorageChanged
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup
from p2pfl_torrent.peer.member.importance_scorer import (
    GradientHistory,
    GradientSource,
    ImportanceScorer,
)
from p2pfl_torrent.peer.member.peer_runtime import PeerRuntime
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import parse_nodes
from p2pfl_torrent.store import (
    Checkpoints,
    DamagedError,
    Store,
    has_database,
    quarantine,
    save_genesis,
)
from p2pfl_torrent.store.go_on_file import go_on_path
from p2pfl_torrent.store.restart_files import save_defaults
from p2pfl_torrent.store.stored_model import save_spec
from p2pfl_torrent.store.stored_seals import decode_finished, load_own_seal


def open_store(
    local: LocalPeer, genesis: Genesis, setup: SwarmSetup, resources: ExitStack
) -> tuple[Store, Checkpoints]:
    """Open the stored updates, rounds and weights until ``resources`` is closed.

    A damaged database is moved aside and a new one created: other peers have its contents.

    Raises:
        StoreError: the state directory cannot be used for this swarm.
    """
    if not has_database(local.state_dir):
        # First: a kill in between must not leave a database without its swarm, nor a swarm
        # without its defaults.
        save_defaults(local.state_dir, defaults_in_use(setup.config))
        save_genesis(local.state_dir, genesis)
    try:
        store = _make_store(local, genesis, setup.layout)
    except DamagedError:
        quarantine(local.state_dir)
        detail = "the database of updates and rounds; a new one is filled from other peers"
        local.feed.emit(StorageChanged("damaged", detail))
        store = _make_store(local, genesis, setup.layout)
    resources.enter_context(store)
    save_genesis(local.state_dir, genesis)
    save_spec(local.state_dir, setup.spec)
    saves_space = store.saves_space or needs_only_own_start(genesis.terms)
    return store, Checkpoints(
        local.state_dir, setup.spec, saves_space=saves_space, is_durable=store.is_durable
    )


def _make_store(local: LocalPeer, genesis: Genesis, layout: Layout) -> Store:
    terms = genesis.terms.rounds
    route = MODES[genesis.terms.mode]
    is_reduced = route.has_committees

    def decode(data: bytes) -> Manifest:
        return route_of(genesis.terms).decode_manifest(
            data,
            layout=layout,
            swarm=genesis.swarm_id,
            verify=verify,
            max_num_samples=terms.max_num_samples,
        )

    def is_packed(manifest: Manifest) -> bool:
        return is_reduced and not manifest.has_averages and manifest.owner != local.id

    return Store(
        local.state_dir,
        layout,
        swarm=genesis.swarm_id,
        # Updates that may still be merged are needed, even with a lower storage.keep_rounds.
        keep_rounds=max(local.config.storage.keep_rounds, terms.max_staleness),
        fill_max_age=0 if route.has_common_model else local.config.bittorrent.fill_max_age,
        decode=decode,
        saves_space=is_reduced and not local.config.storage.keep_rounds,
        is_durable=bool(local.config.storage.state_dir),
        is_packed=is_packed,
    )


def make_exchange_machine(local: LocalPeer, genesis: Genesis, setup: SwarmSetup) -> ExchangeMachine:
    """Create the state machine that exchanges updates."""
    torrent = local.config.bittorrent
    policy = ExchangePolicy(
        picker=PickerPolicy(
            selection=torrent.chunk_selection,
            active_requests=torrent.active_requests,
            pending_chunks=torrent.pending_requests,
            endgame_holders=torrent.endgame_holders,
        ),
        uploads=UploadPolicy(upload_slots=torrent.upload_slots),
        uplink=round(local.config.network.uplink * 1e6 / 8),
    )
    return ExchangeMachine(
        route=route_of(genesis.terms),
        local=local.id,
        genesis=genesis,
        rounds=setup.terms.rounds,
        layout=setup.layout,
        policy=policy,
        verify=verify,
        rng=local.rng,
        topology=local.config.topology_terms(),
    )


def make_membership_machine(
    local: LocalPeer,
    genesis: Genesis,
    known_members: Mapping[PeerId, Sequence[str]],
    next_round: int,
) -> Membership:
    """Create the state machine that tracks which members are alive.

    Args:
        known_members: members' addresses from before a restart.
        next_round: the first round that this peer has not finished.
    """
    entry_points = parse_nodes(local.config.network.bootstrap).items()
    admission = local.admission.machine
    machine = Membership(
        local=local.id,
        addrs=local.traversal.addrs,
        swarm=genesis.swarm_id,
        seed=genesis.terms.seed,
        sign=local.identity.sign,
        verify=verify,
        rng=local.rng,
        now=trio.current_time(),
        entry_points=list(entry_points),
        former_members=[(peer, tuple(addrs)) for peer, addrs in known_members.items()],
        admission=None if admission.is_open else admission,
        name=local.config.swarm.site_name,
    )
    if next_round > 1:
        machine.set_resumable(next_round)
    return machine


def recent_members(store: Store) -> list[int]:
    """Return the number of live members in each of the last rounds that this peer finished."""
    found = (decode_finished(report).members for report in store.last_reports(RECENT_ROUNDS))
    return [members for members in found if members]


def make_lifecycle(
    local: LocalPeer,
    genesis: Genesis,
    store: Store,
    connection: SwarmConnection,
    runtime: PeerRuntime,
    sums: SecureRounds | None,
    sensor: WorkSensor | None,
) -> Lifecycle:
    """Create the state machine that takes this peer from round to round."""
    config = local.config
    return Lifecycle(
        runtime,
        connection.exchange.machine,
        connection.membership.machine,
        genesis,
        patience_of(config),
        is_networked=config.bittorrent.enable,
        recent_members=partial(recent_members, store),
        sums=sums,
        go_on_file=go_on_path(local.state_dir),
        advises_min_work=could_use_min_work(config),
        has_temporary_key=local.has_temporary_key,
        sensor=sensor,
    )


def could_use_min_work(config: PeerConfig) -> bool:
    """Whether ``federate.min_work`` is not set, and would fit the other settings."""
    return config.federate.min_work == 1 and not short_round_conflict(config)


def make_scorer(
    local: LocalPeer,
    genesis: Genesis,
    layout: Layout,
    method: str,
    gradients: GradientSource | None,
) -> ImportanceScorer:
    """Create what ranks the chunks of this peer's updates."""
    history = GradientHistory(local.state_dir, genesis.swarm_id, len(layout.chunks))
    return ImportanceScorer(local.config.chunk, method, layout, local.rng, gradients, history)


async def restore_updates(store: Store, exchange: ExchangeDriver, feed: EventFeed) -> None:
    """Load the updates stored before a restart into the exchange. All blocks are verified again."""
    merged = store.merged_updates()
    if (last := store.last_round()) is not None:
        exchange.feed(ev.Restarted(last[0] + 1))
    if exchange.machine.route.has_common_model:
        head = b"".join(decode_finished(report).seal for report in store.last_reports(1))
        exchange.feed(ev.SealsRestored(head, load_own_seal(store.state_dir)))
    for manifest in store.manifests():
        recorded = store.recorded_chunks(manifest.update)
        blocks = await trio.to_thread.run_sync(_verified_blocks, store, manifest)
        held = Bitfield(len(manifest.entries))
        for chunk, verified in blocks.items():
            if verified.complete:
                held.add(chunk)
        is_own = manifest.owner == exchange.machine.local and not manifest.has_averages
        is_finished = last is not None and manifest.round <= last[0]  # its files may be deleted
        is_interrupted = not is_finished and len(recorded) < len(held)
        if is_own and is_interrupted and manifest.update != store.published:
            # A kill interrupted it before it was published, so no peer knows it. Delete it: the new
            # update for this round must be the only one, since two would look like equivocation.
            store.forget([manifest.update])
            continue
        if is_own and not is_finished and not held.complete:
            detail = (
                f"this site has lost files of its update of round {manifest.round}, as after a "
                "power cut. It must not send a second one, so that training counts only in the "
                "chunks that any site still has"
            )
            feed.emit(StorageChanged("damaged", detail))
        elif lost := set(map(manifest.chunk_of, recorded.difference(held))):
            detail = (
                f"chunks {', '.join(map(str, sorted(lost)))} of {manifest.owner}'s update of round "
                f"{manifest.round} are damaged, and are fetched again"
            )
            feed.emit(StorageChanged("damaged", detail))
        exchange.feed(ev.Restored(manifest, held, blocks, merged.get(manifest.update)))


def _verified_blocks(store: Store, manifest: Manifest) -> dict[int, Bitfield]:
    chunks = manifest.listed_files
    return {chunk: store.verified_blocks(manifest.update, chunk) for chunk in chunks}
