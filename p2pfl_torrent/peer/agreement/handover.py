"""Passes the result of ``agree`` on to the run, whose peers require it and serve it."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.agreement.messages import Declined, Fetch, Request, Response, Result
from p2pfl_torrent.core.meanings import AGREED
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.agreement.requests import serve
from p2pfl_torrent.peer.local_peer import LocalPeer
from p2pfl_torrent.store.stored_agreement import has_agreement, load_agreement, save_agreement

_unlogged: dict[str, list[str]] = {}  # warnings by run directory, whose log only the peer opens


def study_directories(config: PeerConfig) -> list[Path]:
    """Return the directories whose agreement holds for a run, the most binding one first."""
    storage = config.storage
    continues = not (storage.fresh or config.swarm.newcomer)
    folders = storage.agreement_dir, storage.state_dir, storage.previous_dir if continues else ""
    return [Path(folder) for folder in folders if folder]


def stored_result(config: PeerConfig) -> Result | None:
    """Return the result that holds for a run, if this site has one; StoreError if it is damaged."""
    return next(map(load_agreement, filter(has_agreement, study_directories(config))), None)


def with_result(spec: ModelSpec, result: Result) -> ModelSpec:
    """Return a model's description with which only sites that have this result can join."""
    return replace(spec, compared=(*spec.compared, (AGREED, result.digest)))


def log_later(config: PeerConfig, warnings: list[str]) -> None:
    """Keep warnings for the run's log, from which ``run``, ``watch`` and ``report`` show them."""
    if config.storage.run_dir:
        _unlogged[config.storage.run_dir] = warnings


def take_over(local: LocalPeer, result: Result) -> None:
    """Keep the result with the run, and serve it to sites that lack it."""
    if not has_agreement(local.state_dir):
        save_agreement(local.state_dir, result)
    for number, message in enumerate(_unlogged.pop(local.config.storage.run_dir, ()), 1):
        local.feed.deliver(WarningIssued(f"agreement {number}", message))

    async def answer(site: PeerId, request: Request) -> Response:
        return result if isinstance(request, Fetch) else Declined()

    serve(local.host, answer)
