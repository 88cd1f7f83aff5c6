"""Processes forked from a peer, such as a data loader's workers, keep none of its sockets open."""

import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
KILLED_WITH_A_WORKER = """
import os, signal
import trio
from p2pfl_torrent.overlay.connection.tcp_transport import ExactTcpStream, Listener

async def main():
    listener = await Listener.bind("127.0.0.1", 0)
    print("at", listener.get_addrs()[0], flush=True)
    stream = ExactTcpStream(await listener._sockets[0].accept(), set())
    if os.fork() == 0:
        print("worker", os.getpid(), flush=True)
        signal.pause()
    await stream.close()
    signal.pause()

trio.run(main)
"""


@pytest.mark.thorough
def test_forked_worker_keeps_no_sockets_open() -> None:
    command = [sys.executable, "-c", KILLED_WITH_A_WORKER]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout is not None
        found = re.search(r"/tcp/(\d+)", peer.stdout.readline())
        assert found is not None
        address = ("127.0.0.1", int(found[1]))
        with socket.create_connection(address) as connection:
            worker = peer.stdout.readline().split()[1]
            try:
                connection.settimeout(60.0)
                assert connection.recv(1) == b"", "closed by the peer, and nobody else has it"
                peer.kill()
                peer.wait()
                with socket.create_server(address):
                    pass
            finally:
                peer.kill()
                subprocess.run(["kill", "-9", worker], check=True)
