"""``p2pfl-torrent id`` and ``invite``: PeerIds, and invitations into a closed swarm."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl_torrent.cli.command_output import STDOUT, print_lines, write_json, write_text
from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.wording import some_of

if TYPE_CHECKING:
    from p2pfl_torrent.peer.setup.authority import Invitee


def show_id(arguments: Namespace) -> int:
    """Print the PeerId of a state directory, creating its key if needed."""
    from p2pfl_torrent.peer.peer_identity import identity_of

    try:
        peer_id = identity_of(Path(arguments.directory))
    except OSError as error:
        raise ConfigError(
            f"{arguments.directory} cannot be created ({error.strerror}): give another directory."
        ) from error
    write_json(arguments.json, {"peer_id": peer_id})
    if arguments.json != STDOUT:
        print_lines(peer_id)
    return 0


def run(arguments: Namespace) -> int:
    """Invite a peer, revoke its invitation, or list the peers that this key has invited."""
    from p2pfl_torrent.peer.node.swarm_discovery import parse_bootstrap
    from p2pfl_torrent.peer.setup.authority import (  # imports libp2p, which is slow
        Authority,
        describe_lifting,
        publish_revocation,
    )

    config = PeerConfig.load(arguments.config)
    authority = Authority(config, Path(arguments.authority))
    if arguments.peer is None:
        return _print_invitees(authority.invitees(), arguments.json, SiteNames(config))
    arguments.peer = config.swarm.sites.get(arguments.peer, arguments.peer)
    names = SiteNames(config)
    if not arguments.revoke:
        revoked_at = authority.revoked_at(arguments.peer)
        text = authority.invite(arguments.peer, arguments.days)
        if revoked_at:
            print_lines(describe_lifting(names.of(arguments.peer), revoked_at), file=sys.stderr)
        write_json(arguments.json, {"peer_id": arguments.peer, "invitation": text})
        if arguments.output is not None:
            write_text(arguments.output, text + "\n")
        elif arguments.json != STDOUT:
            print_lines(text)
        return 0
    addresses = arguments.bootstrap or config.network.bootstrap
    if not addresses:
        raise ConfigError(
            "There is no peer to send the revocation to: give the address that a running peer "
            "printed with --bootstrap."
        )
    bootstrap = parse_bootstrap(addresses)  # may fail, so before the revocation is stored
    reached = publish_revocation(authority.revoke(arguments.peer), bootstrap)
    write_json(arguments.json, {"peer_id": arguments.peer, "told": reached})
    if arguments.json != STDOUT:
        told = ", ".join(map(names.at, reached))
        print_lines(f"{names.of(arguments.peer)} is revoked. The revocation was sent to {told}")
    if others := authority.other_swarms_of(arguments.peer):
        print_lines(
            f"Note: its invitation to {some_of(others)} is still valid. If such a run is yet to "
            "come or still goes on, repeat this command with that run's file.",
            file=sys.stderr,
        )
    return 0


def _print_invitees(invitees: Sequence[Invitee], target: str | None, names: SiteNames) -> int:
    write_json(target, invitees)
    if target != STDOUT:
        for invitee in invitees:
            until = datetime.fromtimestamp(invitee.until, UTC)
            dated = f" until {until:%Y-%m-%d %H:%M} UTC" if invitee.until else ""
            print_lines(names.in_text(f"{invitee.peer} {invitee.state}{dated}", keep_ids=True))
    return 0
