"""Runs the named sites of ``init --site`` in one trio program, from the files that it wrote."""

import socket
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import trio

from p2pfl_torrent.cli import main
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.peer.swarms import Member, at_once


def on_free_ports(*names: str) -> list[str]:
    """Return ``NAME=PEERID@HOST:PORT`` for each name, with a key in this directory."""
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in names]
        return [
            f"{name}={identity_of(Path(f'state-{name}'))}@127.0.0.1:{server.getsockname()[1]}"
            for name, server in zip(names, servers, strict=True)
        ]


def init(*names: str, options: str = "") -> None:
    """Write the files of a run of one round."""
    sites = [f"--site={site}" for site in on_free_ports(*names)]
    assert main(["init", *sites, "--rounds", "1", "--yes", *options.split()]) == 0


def config_of(name: str, keys=None, run: str = ""):
    """Load a site's files of a run, such as ``-2``, with other keys."""
    quick = {"topology.max_connection_attempts": 1}
    return combine_sources(f"swarm{run}.yaml", f"site-{name}{run}.yaml", quick, keys or {})


def site(name: str, keys=None, run: str = "", seed: int = 1) -> Member:
    """Create a site, whose first weights depend on ``seed``."""
    return Member(config_of(name, keys, run), seed)


@asynccontextmanager
async def running(*members: Member):
    """Let members take part while the block runs."""
    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(member.take_part, at_once)
        yield
        nursery.cancel_scope.cancel()
