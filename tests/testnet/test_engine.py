"""The package ``docker`` reaches an engine at its socket."""

from __future__ import annotations

import socketserver
import tempfile
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler

import pytest

from testnet.engine import connect


class Engine(BaseHTTPRequestHandler):
    """Answers every request with its version."""

    def do_GET(self) -> None:
        self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\n{"ApiVersion": "1.41"}')


def test_the_engine_in_docker_host_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,  # pytest's is too long for a socket's name
        socketserver.UnixStreamServer(f"{folder}/docker.sock", Engine) as server,
    ):
        monkeypatch.setenv("DOCKER_HOST", f"unix://{folder}/docker.sock")
        monkeypatch.delenv("DOCKER_TLS_VERIFY", raising=False)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            with closing(connect()) as client:
                assert client.api.api_version == "1.41"
        finally:
            server.shutdown()
            thread.join()
