"""Connects to the Docker engine through the package ``docker``, an extra."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from p2pfl_torrent.core.extras import install_command
from testnet.testnet_errors import BackendError, Unavailable, first_line

UNIX = "unix://"
API_SECONDS = 120.0  # for one call: a busy machine takes a minute to start its fiftieth container


def connect() -> Any:
    """Return a ``docker.DockerClient`` for the engine that the command ``docker`` uses.

    Raises:
        Unavailable: the package is not installed, or no engine answers.
    """
    try:
        import docker
    except ImportError as error:
        raise Unavailable(
            "The docker back end needs the Python package docker: "
            f"install it with `{install_command('docker')}`."
        ) from error
    address = _chosen_engine()
    host = address["base_url"]
    client = None
    try:
        _ping_engine(host)
        client = docker.DockerClient(**address, timeout=API_SECONDS)
        client.ping()
    except (docker.errors.DockerException, OSError) as error:
        if client is not None:
            client.close()
        raise Unavailable(
            f"No Docker engine answers at {host} ({_first_line(error)}): start one, or let this "
            "user reach it, or take another back end, such as `--backend netns`."
        ) from error
    return client


def _chosen_engine() -> dict[str, Any]:
    """Return a client's arguments for ``DOCKER_HOST``, or else for the current context.

    Raises:
        Unavailable: these settings are wrong.
    """
    import docker

    name = os.environ.get("DOCKER_CONTEXT")
    try:
        from_variables = docker.utils.kwargs_from_env()
        if "base_url" in from_variables:
            return dict(from_variables)
        context = docker.ContextAPI.get_context(name)
    except Exception as error:  # the package raises this class itself for a damaged context
        raise Unavailable(f"Docker's settings cannot be read: {first_line(error)}") from error
    if context is None:
        raise Unavailable(
            "The chosen Docker context does not exist: choose one that `docker context ls` lists."
        )
    return {"base_url": context.Host, "tls": context.TLSConfig}


def is_rootless(info: Mapping[str, Any]) -> bool:
    """Return whether an engine runs as an ordinary user, who is root in its containers.

    Args:
        info: the engine's description of itself.
    """
    return "name=rootless" in (info.get("SecurityOptions") or ())


def why_unusable(info: Mapping[str, Any]) -> str:
    """Return why an engine's containers could not write into a run directory; "" if they can."""
    if "name=userns" in (info.get("SecurityOptions") or ()):
        return (
            "The containers of a Docker engine with userns-remap cannot write into the run "
            "directory: use another engine, or `--backend netns`."
        )
    if is_rootless(info) and os.geteuid() == 0:
        return (
            "The containers of a rootless Docker engine cannot write into root's run directory: "
            "run the testnet as the engine's user, or with `--backend netns`."
        )
    return ""


def _ping_engine(host: str) -> None:
    """Raise OSError if nothing listens at a socket. The package would leave its own end open."""
    if host.startswith(UNIX):
        with socket.socket(socket.AF_UNIX) as end:
            end.settimeout(API_SECONDS)
            end.connect(host[len(UNIX) :])


@contextmanager
def engine_errors(what: str) -> Iterator[None]:
    """Turn errors of the engine in the block into ``BackendError``.

    Args:
        what: what failed, as in "peer-3 cannot be started".
    """
    import docker
    import requests

    try:
        yield
    except (docker.errors.DockerException, requests.RequestException) as error:
        raise BackendError(f"{what}: {_first_line(error)}") from error


def _first_line(error: Exception) -> str:
    explanation = str(
        getattr(error, "explanation", None) or ""
    ).strip()  # of an answer with an error
    return explanation.splitlines()[0] if explanation else first_line(error)
