"""Sends echoes between nodes: ``serve``; ``ask ADDRESS COUNT`` prints UDP round trips in ms;
``talk ADDRESS`` opens a TCP connection and sends something ten times a second."""

import socket
import sys
import threading
import time

PORT = 5000
SECONDS = 3.0


def serve() -> None:
    threading.Thread(target=listen, daemon=True).start()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("0.0.0.0", PORT))
        print("up", flush=True)
        while True:
            server.sendto(*server.recvfrom(2048))


def listen() -> None:
    with socket.create_server(("0.0.0.0", PORT)) as server:
        while True:
            client, _ = server.accept()
            with client:
                while said := client.recv(2048):
                    client.sendall(said)


def talk(address: str) -> None:
    with socket.create_connection((address, PORT), 60) as client:
        print("up", flush=True)
        while True:
            client.sendall(b"x")
            print("." * len(client.recv(2048)), flush=True)
            time.sleep(0.1)


def ask(address: str, count: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for number in range(count):
            client.settimeout(SECONDS)
            begun = time.monotonic()
            try:
                client.sendto(bytes([number]), (address, PORT))
                while client.recv(2048) != bytes([number]):
                    pass
            except TimeoutError:
                print("lost")
            except OSError as error:
                print(error.strerror)
            else:
                print((time.monotonic() - begun) * 1000)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    elif sys.argv[1] == "talk":
        talk(sys.argv[2])
    else:
        ask(sys.argv[2], int(sys.argv[3]))
