"""The package ``docker`` reaches the engine that the command ``docker`` would use."""

import hashlib
import json
import os
import socket
import socketserver
import tempfile
import threading
from contextlib import closing
from dataclasses import replace
from http.server import BaseHTTPRequestHandler

import pytest

from testnet import from_arguments, machine
from testnet.backends.docker import DockerBackend
from testnet.engine import connect, why_unusable
from testnet.plans import description
from testnet.plans.plan import LinkShape
from testnet.testnet_errors import BackendError, Unavailable
from tests.testnet import fleets
from tests.testnet.machines import a_machine

GONE = {"message": "No such container"}


class Engine(BaseHTTPRequestHandler):
    """Answers a request with the first of its server's ``answers`` whose key is in the path."""

    def do_GET(self) -> None:
        body = next((body for word, body in self.server.answers.items() if word in self.path), GONE)
        status = b"404 Not Found" if body is GONE else b"200 OK"
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.wfile.write(b"HTTP/1.0 %s\r\n\r\n%s" % (status, body))

    def do_POST(self) -> None:
        """Refuse a container, as an engine does that lacks the source of a mount."""
        (mount,) = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["HostConfig"][
            "Mounts"
        ]
        body = {"message": f"bind source path does not exist: {mount['Source']}"}
        self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n" + json.dumps(body).encode())


@pytest.fixture
def engine(tmp_path, monkeypatch):
    for name in ("DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with (
        tempfile.TemporaryDirectory() as folder,  # pytest's is too long for a socket's name
        socketserver.UnixStreamServer(f"{folder}/docker.sock", Engine) as server,
    ):
        server.answers = {"version": {"ApiVersion": "1.41"}, "_ping": b"OK"}
        monkeypatch.setenv("DOCKER_HOST", f"unix://{folder}/docker.sock")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def add_context(config, name, host):
    folder = config / "contexts/meta" / hashlib.sha256(name.encode()).hexdigest()
    folder.mkdir(parents=True)
    meta = {"Name": name, "Metadata": {}, "Endpoints": {"docker": {"Host": host}}}
    (folder / "meta.json").write_text(json.dumps(meta))


@pytest.mark.parametrize(
    ("current", "variable", "has_host"),
    [("dead", "", True), ("dead", "dead", True), ("mine", "", False), ("dead", "mine", False)],
)
def test_the_chosen_engine_is_reached(current, variable, has_host, engine, tmp_path, monkeypatch):
    add_context(tmp_path, "mine", os.environ["DOCKER_HOST"])
    add_context(tmp_path, "dead", f"unix://{tmp_path}/none")
    (tmp_path / "config.json").write_text(json.dumps({"currentContext": current}))
    monkeypatch.setenv("DOCKER_CONTEXT", variable)
    if not has_host:
        monkeypatch.delenv("DOCKER_HOST")
    with closing(connect()) as client:
        assert client.api.api_version == "1.41"


def test_a_context_is_found_without_a_file_of_settings(engine, tmp_path, monkeypatch):
    add_context(tmp_path, "mine", os.environ["DOCKER_HOST"])
    monkeypatch.delenv("DOCKER_HOST")
    monkeypatch.setenv("DOCKER_CONTEXT", "mine")
    with closing(connect()) as client:
        assert client.api.api_version == "1.41"


def test_an_unknown_context_does_not_lead_to_another_engine(engine, tmp_path, monkeypatch):
    monkeypatch.delenv("DOCKER_HOST")
    (tmp_path / "config.json").write_text(json.dumps({"currentContext": "gone"}))
    with pytest.raises(Unavailable, match="docker context ls"):
        connect()


def test_an_engine_with_remapped_users_is_refused(engine, tmp_path):
    engine.answers["info"] = {"SecurityOptions": ["name=seccomp,profile=default", "name=userns"]}
    assert "userns-remap" in machine._engine()[0]
    backend = DockerBackend(fleets.plan("run", [LinkShape()]), tmp_path)
    with closing(backend._client):
        with pytest.raises(Unavailable, match="userns-remap"):
            backend.build()
        backend.stop(["peer-1"], 0)  # as the launcher does, which must not ask for `down` then


@pytest.mark.parametrize("user", [0, 1000])
def test_only_root_cannot_use_a_rootless_engine(user, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert bool(why_unusable({"SecurityOptions": ["name=rootless"]})) == (user == 0)
    assert not why_unusable({"SecurityOptions": None})


@pytest.mark.parametrize("output", [b"", b"sh: cannot create log: Permission denied\n"])
def test_a_container_that_fails_before_its_command_has_a_reason(output, engine, tmp_path):
    labels = {"org.p2pfl.testnet.place": "peer-1"}
    engine.answers |= {
        "/logs": output,
        "/7/json": {"Config": {"Tty": True}},
        "/json": [{"Id": "7", "State": "exited", "Status": "Exited (2)", "Labels": labels}],
    }
    (tmp_path / "containers").mkdir()
    (tmp_path / "containers/peer-1").touch()
    backend = DockerBackend(replace(fleets.plan("run", [LinkShape()]), backend="docker"), tmp_path)
    with closing(backend._client):
        status = backend.status()["peer-1"]
    assert status.exit_code == 2
    assert status.problem.endswith("Permission denied") if output else not status.problem


def test_an_engine_that_does_not_see_the_run_directory_is_refused(engine, tmp_path, monkeypatch):
    engine.answers["info"] = {}
    monkeypatch.setattr("testnet.backends.docker.find", lambda *_, **__: "image")
    backend = DockerBackend(fleets.plan("run", [LinkShape()]), tmp_path / "run")
    with closing(backend._client), pytest.raises(Unavailable, match="on another machine"):
        backend.build()
    assert not list((tmp_path / "run").iterdir())


def test_a_run_is_not_taken_for_removed_on_another_engine(engine, tmp_path):
    engine.answers |= {"/containers/json": [], "/networks": []}
    (tmp_path / "containers").mkdir()
    (tmp_path / "containers/engine").write_text("unix:///other.sock")
    backend = DockerBackend(fleets.plan("run", [LinkShape()]), tmp_path)
    with closing(backend._client), pytest.raises(BackendError, match=r"HOST=unix:///other"):
        backend.remove()


def test_a_silent_engine_is_given_up(engine, monkeypatch):
    monkeypatch.setattr("testnet.engine.PING_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        with pytest.raises(Unavailable, match=r"No Docker engine answers.*timed out"):
            connect()


@pytest.mark.parametrize(
    ("backend", "why_no_namespaces", "is_asked"),
    [("process", "no", False), ("ray", "", False), (None, "", False), (None, "no", True),
     ("docker", "", True)],
)  # fmt: skip
def test_only_fleets_that_may_use_docker_ask_it(backend, why_no_namespaces, is_asked, engine):
    engine.answers["info"] = {"NCPU": 3}
    known = a_machine(why_no_engine=machine.NOT_TRIED, why_no_namespaces=why_no_namespaces)
    fleet = description.from_mapping(
        {"devices": {"raspberry_pi": 2}} | ({"backend": backend} if backend else {})
    )
    assert (from_arguments.machine_for(fleet, known).engine_cores == 3) == is_asked
