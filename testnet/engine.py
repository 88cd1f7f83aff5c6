"""Connects to the Docker engine through the package ``docker``, an extra."""

import hashlib
import json
import os
import shlex
import socket
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from p2pfl_torrent.extras import install_command
from p2pfl_torrent.system.files import read_file
from testnet.testnet_errors import BackendError, Unavailable, first_line

UNIX = "unix://"
API_SECONDS = 120.0  # for one call: a busy machine takes a minute to start its fiftieth container
PING_SECONDS = 10.0  # for the first answer, which costs an engine nothing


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
    try:
        _ping_engine(host)
        with closing(docker.DockerClient(**address, timeout=PING_SECONDS)) as impatient:
            impatient.ping()
            version = impatient.api.api_version
        return docker.DockerClient(**address, version=version, timeout=API_SECONDS)
    except (docker.errors.DockerException, OSError) as error:
        raise Unavailable(
            f"No Docker engine answers at {host} ({_first_line(error)}): start one, or let this "
            "user reach it, or take another back end, such as `--backend netns`."
        ) from error


def chosen_host() -> str:
    """Return the address of the engine that ``connect`` uses, as ``DOCKER_HOST`` takes it."""
    return str(_chosen_engine()["base_url"])


def wrong_engine_error(run: str, host: str) -> BackendError:
    """Return the error for a run whose containers are on another engine than the chosen one."""
    return BackendError(
        f"Run {run} has its containers on the Docker engine at {host}, which this command has not "
        f"reached, so nothing was removed. Repeat it with DOCKER_HOST={shlex.quote(host)}."
    )


def _chosen_engine() -> dict[str, Any]:
    """Return a client's arguments for ``DOCKER_HOST``, or else for the current context.

    Raises:
        Unavailable: these settings are wrong.
    """
    import docker

    try:
        from_variables = docker.utils.kwargs_from_env()
        if "base_url" in from_variables:
            return dict(from_variables)
        name = os.environ.get("DOCKER_CONTEXT") or docker.context.config.get_current_context_name()
        if name in ("", "default"):
            return {"base_url": docker.ContextAPI.DEFAULT_CONTEXT.Host}
        return dict(docker.utils.kwargs_from_env(environment=_variables_of_context(name)))
    except FileNotFoundError:
        raise Unavailable(
            "The chosen Docker context does not exist: choose one that `docker context ls` lists."
        ) from None
    except (docker.errors.DockerException, OSError, ValueError, LookupError, TypeError) as error:
        raise Unavailable(f"Docker's settings cannot be read: {first_line(error)}") from error


def _variables_of_context(name: str) -> dict[str, str]:
    """Return the variables that choose a context's engine.

    The package finds contexts only beside a config.json, which ``docker context create`` does not
    write.
    """
    contexts = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "contexts"
    digest = hashlib.sha256(os.fsencode(name)).hexdigest()
    meta = json.loads(read_file(contexts / "meta" / digest / "meta.json"))
    endpoint = meta["Endpoints"]["docker"]
    variables = {"DOCKER_HOST": endpoint["Host"]}
    certificates = contexts / "tls" / digest / "docker"
    if certificates.is_dir():
        variables["DOCKER_CERT_PATH"] = str(certificates)
        variables["DOCKER_TLS_VERIFY"] = "" if endpoint.get("SkipTLSVerify") else "1"
    return variables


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
            end.settimeout(PING_SECONDS)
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
