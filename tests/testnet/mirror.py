"""Shows what a router does to TCP connections.

``serve PORT...`` answers every message with the sender's address and port.
``ask HOST PORT FIRST_BYTE [PAUSE]`` prints its own port and the answer, or the name of the error.
"""

import socket
import sys
import threading
import time

PATIENCE = 1.0  # seconds after which a packet counts as dropped


def serve(port: int) -> None:
    dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual else socket.AF_INET
    server = socket.create_server(("", port), family=family, dualstack_ipv6=dual)

    def accept() -> None:
        while True:
            threading.Thread(target=answer, args=server.accept()).start()

    threading.Thread(target=accept).start()


def answer(client: socket.socket, sender: tuple[str, int]) -> None:
    with client:
        try:
            while client.recv(1):
                client.sendall(f"{sender[0].removeprefix('::ffff:')} {sender[1]}".encode())
        except OSError:
            pass


def ask(host: str, port: int, first_byte: int, pause: float = 0.0) -> None:
    try:
        with socket.create_connection((host, port), PATIENCE) as client:
            time.sleep(pause)
            client.sendall(bytes([first_byte]))
            client.settimeout(PATIENCE if pause else 60)
            print(client.getsockname()[1], client.recv(100).decode())
    except OSError as error:
        print(type(error).__name__)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        for word in sys.argv[2:]:
            serve(int(word))
        print("up", flush=True)
    else:
        ask(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), *map(float, sys.argv[5:]))
