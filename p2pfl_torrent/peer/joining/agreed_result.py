"""Passes the result of ``agree`` on to the run, whose peers require it and serve it."""

from pathlib import Path

from msgspec.structs import replace

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.agreement.messages import Declined, Fetch, Request, Response, Result
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.meanings import AGREED
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.node.agreement_requests import serve
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.temporary_directories import directories
from p2pfl_torrent.store.stored_agreement import has_agreement, load_agreement, save_agreement

NOT_CALLED = (
    "This run uses a result of p2pfl_torrent.agree, but this program has not called agree. With "
    "classes or scales of its own, it spoils the model: stop it, and make the same call as the "
    "other sites."
)
NOT_COVERED = (
    "The sites have shared exact names and sums in agree, which the epsilon of "
    "privacy.noise_multiplier does not cover. For an epsilon that covers everything, use public "
    "lists and statistics, and compare them with same=."
)

_returned: set[str] = set()  # the digests of the results that this program has got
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


def result_for_run(config: PeerConfig) -> Result | None:
    """Return ``stored_result``; ConfigError if ``agree`` would not find it after a restart."""
    storage = config.storage
    if directories.of_agreement(storage.agreement_dir) and storage.state_dir:
        raise ConfigError(
            "The run has a state_dir, but agree had none, so the run could not continue "
            "after a restart: give that key to agree, whose result's config passes it on."
        )
    return stored_result(config)


def with_result(spec: ModelSpec, result: Result) -> ModelSpec:
    """Return a model's description with which only sites that have this result can join."""
    return replace(spec, compared=(*spec.compared, (AGREED, result.digest)))


def note_call(config: PeerConfig, result: Result, warnings: list[str]) -> None:
    """Remember that the program has this result, and keep its warnings for the run's log."""
    _returned.add(result.digest)
    if config.storage.run_dir:
        _unlogged[config.storage.run_dir] = warnings


def take_over(local: LocalPeer, result: Result) -> None:
    """Keep the result with the run, and serve it to sites that lack it."""
    if not has_agreement(local.state_dir):
        save_agreement(local.state_dir, result)
    for number, message in enumerate(_unlogged.pop(local.config.storage.run_dir, ()), 1):
        local.feed.deliver(WarningIssued(f"agreement {number}", message))
    if not (local.config.storage.agreement_dir or result.digest in _returned):
        local.feed.emit(WarningIssued("agree not called", NOT_CALLED))
    if local.config.privacy.noise_multiplier:
        local.feed.emit(WarningIssued("agree without noise", NOT_COVERED))

    async def answer(site: PeerId, request: Request) -> Response:
        return result if isinstance(request, Fetch) else Declined()

    serve(local.host, answer)
