"""Opens what a peer has stored of a swarm, and restores its updates after a restart."""

from contextlib import ExitStack

import trio

from p2pfl_torrent.config.open_keys import defaults_in_use
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.round.plan import make_plan, needs_only_own_start
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.user_events import StorageChanged
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.store import (
    Checkpoints,
    DamagedError,
    Store,
    delete_swarm,
    has_database,
    quarantine,
    save_genesis,
)
from p2pfl_torrent.store.restart_files import save_defaults
from p2pfl_torrent.store.stored_model import save_spec
from p2pfl_torrent.store.stored_seals import decode_finished, load_own_seal
from p2pfl_torrent.store.upgrade.remainder import take_remainder
from p2pfl_torrent.store.upgrade.unscaled_rounds import with_unscaled_rounds


class StoredSwarm:
    """A swarm's updates, rounds and weights in this peer's state directory.

    Attributes:
        plan: what holds for all rounds of the swarm.
        resources: closes the open files when the peer ends, or abandons the swarm.

    Raises:
        StoreError: the state directory cannot be used for this swarm.
    """

    def __init__(self, local: LocalPeer, genesis: Genesis, setup: SwarmSetup) -> None:
        self._emit = local.feed.emit
        self.directory = local.state_dir
        self.resources = local.resources.enter_context(ExitStack())
        self.store, self.checkpoints = _open_store(local, genesis, setup, self.resources)
        rules = with_unscaled_rounds(setup.rules, local.state_dir, self.store)
        self.plan = make_plan(genesis, setup.layout, rules)

    def finished_round(self) -> int:
        """Return the last round that this peer has finished; 0 if there is none."""
        finished, *_ = self.store.last_round() or (0,)
        return finished

    def take_remainder(self, round: int, weights: Arrays) -> Arrays | None:
        """As ``remainder.take_remainder``."""
        return take_remainder(self.directory, self.plan.layout.spec, round, weights, self._emit)

    def delete(self) -> None:
        """Close and delete the swarm's files."""
        self.resources.close()
        delete_swarm(self.directory)


def _open_store(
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
    mode = MODES[genesis.terms.mode]
    is_reduced = mode.has_committees

    def decode(data: bytes) -> Manifest:
        return mode.decode_manifest(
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
        fill_max_age=mode.terms_in_force(terms).fill_max_age,
        decode=decode,
        saves_space=is_reduced and not local.config.storage.keep_rounds,
        is_durable=bool(local.config.storage.state_dir),
        is_packed=is_packed,
    )


async def restore_updates(store: Store, exchange: ExchangeDriver, feed: EventFeed) -> None:
    """Load the updates stored before a restart into the exchange. All blocks are verified again."""
    merged = store.merged_updates()
    if (last := store.last_round()) is not None:
        exchange.feed(ev.Restarted(last[0] + 1))
    if exchange.machine.sealing is not None:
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
