"""What a peer keeps on disk: updates that are exchanged, finished rounds and checkpoints.

This package may import only ``core``, sqlite3 and the file functions. It knows neither the network
nor torch.
"""

from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.checkpoints import Checkpoints
from p2pfl_torrent.store.database import check_format, has_database, quarantine
from p2pfl_torrent.store.lock import locked
from p2pfl_torrent.store.privacy_files import (
    load_account,
    load_dealt_round,
    save_account,
    save_dealt_round,
)
from p2pfl_torrent.store.restart_files import load_addresses, save_addresses
from p2pfl_torrent.store.store_errors import DamagedError, StoreError
from p2pfl_torrent.store.stored_genesis import (
    delete_swarm,
    has_finished_round,
    load_genesis,
    save_genesis,
)
from p2pfl_torrent.store.update_store import Store

__all__ = [
    "Checkpoints",
    "DamagedError",
    "Store",
    "StoreError",
    "check_format",
    "delete_swarm",
    "has_database",
    "has_finished_round",
    "load_account",
    "save_account",
    "load_dealt_round",
    "save_dealt_round",
    "save_addresses",
    "save_genesis",
    "load_addresses",
    "load_genesis",
    "locked",
    "replace_file",
    "quarantine",
]
