"""Finds out without a model whether a site could join: its key, its admission and its settings."""

from pathlib import Path

import trio
from msgspec.structs import replace

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.config.auto_mode import adopt_choice
from p2pfl_torrent.config.open_keys import ROUNDS, is_given
from p2pfl_torrent.config.swarm_terms import adopt_join_timeout, swarm_terms
from p2pfl_torrent.config.term_differences import as_configured, explain_stored_differences
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import Join, MemberResponse, Mismatch, Refused
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Terms, decode_terms, encode_terms
from p2pfl_torrent.core.terms.run_rules import uses_thresholds
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.pubsub.gossip import open_gossip
from p2pfl_torrent.peer.node.admission_controller import AdmissionController
from p2pfl_torrent.peer.node.refusals import NO_MODEL
from p2pfl_torrent.peer.node.site_key import existing_key
from p2pfl_torrent.peer.node.site_secret import site_secret
from p2pfl_torrent.peer.node.stored_settings import with_stored_settings
from p2pfl_torrent.peer.node.swarm_discovery import (
    NOT_STARTED,
    ask_all,
    mismatch_error,
    parse_nodes,
)
from p2pfl_torrent.store import StoreError, has_finished_round, load_genesis, locked
from p2pfl_torrent.store.previous_run import previous_models

_ANY_MODEL = ModelSpec((TensorSpec("weight", "F32", (2, 2)),))
_ANY_HALF_MODEL = ModelSpec((TensorSpec("weight", "BF16", (2, 2)),))


def check_admission(config: PeerConfig) -> str:
    """Return the PeerId with which a site starts; empty if it gets a new one.

    Raises:
        P2PFLError: its key is missing or wrong, or the swarm would not admit it.
    """
    identity = existing_key(config)
    _admission(config, identity or Identity.ephemeral())
    return identity.peer_id if identity else ""


def invited_until(config: PeerConfig) -> int:
    """Return the Unix time at which an admitted site's invitation ends; 0 if it has none."""
    return _admission(config, existing_key(config) or Identity.ephemeral()).invited_until


def _admission(config: PeerConfig, identity: Identity) -> AdmissionController:
    nodes = parse_nodes(config.network.bootstrap)
    state_dir = Path(config.storage.state_dir)
    secret = site_secret(config, state_dir if config.storage.state_dir else None)
    return AdmissionController(config, PeerId(identity.peer_id), nodes, state_dir, secret=secret)


def is_running(config: PeerConfig) -> bool:
    """Whether a peer uses the state directory now."""
    folder = Path(config.storage.state_dir)
    if not config.storage.state_dir or not (folder / "lock").exists():
        return False
    try:
        with locked(folder):
            return False
    except StoreError as error:
        return "in use" in str(error)


def previous_round(config: PeerConfig) -> int:
    """Return the round to take from ``storage.previous_dir``; StoreError if it is unusable."""
    return next(previous_models(Path(config.storage.previous_dir), config.storage.before_round))[0]


def differences_from_stored_run(config: PeerConfig) -> str:
    """List how the settings differ from those of the rounds in the state directory, if any."""
    folder = Path(config.storage.state_dir)
    stored = load_genesis(folder) if config.storage.state_dir else None
    if stored is None or not has_finished_round(folder):
        return ""
    ours = _with_model_of(with_stored_settings(config), stored.terms)
    return explain_stored_differences(ours, stored.terms)


def compare_with_members(config: PeerConfig) -> dict[str, str]:
    """Ask the peers in ``network.bootstrap`` for their settings, with this site's key.

    Returns:
        For each that is in a swarm, its name or address, and why it would refuse this site; an
        empty text if it would not.
    """
    config = with_stored_settings(config)
    names = SiteNames(config)
    found = {}
    for address, answer in trio.run(_ask, config).items():
        where = names.at(address)
        if isinstance(answer, Refused) and NOT_STARTED not in answer.reason:
            found[where] = f"{where} refuses this site: {answer.reason}"
        elif isinstance(answer, Mismatch):
            try:
                theirs = decode_terms(answer.terms)
            except RemoteProtocolError as error:
                found[where] = f"{where} refuses this site: {error}"
                continue
            ours = adopt_join_timeout(config, _with_model_of(config, theirs), theirs)
            if not is_given(config, ROUNDS):  # the program may choose it
                ours = ours.with_total(theirs.rounds.total)
            found[where] = "" if ours == theirs else str(mismatch_error(ours, theirs, where))
    return found


async def _ask(config: PeerConfig) -> dict[str, MemberResponse]:
    identity = existing_key(config) or Identity.ephemeral()
    admission = _admission(config, identity)
    nodes = list(parse_nodes(config.network.bootstrap, without=identity.peer_id).items())
    request = Join(encode_terms(replace(_terms(config), model=NO_MODEL)), b"", b"")
    async with (
        open_host(identity, [], access_policy=admission) as host,
        open_gossip(host) as gossip,
    ):
        host.connector.websockets.limit_to_configured(
            [each for _, addrs in nodes for each in addrs]
        )
        admission.attach(host, gossip)
        answers = await ask_all(host, nodes, request, {})
    return {addresses[0]: answer for (_, addresses), answer in answers.items()}


def _terms(config: PeerConfig, model: ModelSpec = _ANY_MODEL) -> Terms:
    return swarm_terms(config, model)


def _with_model_of(config: PeerConfig, theirs: Terms) -> Terms:
    """Return the terms of a configuration, with a swarm's values where the model decides."""
    model = _ANY_HALF_MODEL if uses_thresholds(theirs) else _ANY_MODEL
    ours = _terms(adopt_choice(config, theirs), model)
    is_adopted = as_configured(ours.compression) == as_configured(theirs.compression)
    return replace(
        ours,
        model=theirs.model,
        layout=theirs.layout,
        compared=theirs.compared,
        architecture=theirs.architecture if ours.mode == "reduce" else ours.architecture,
        compression=theirs.compression if is_adopted else ours.compression,
    )
