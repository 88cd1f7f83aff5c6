"""A process with only a listening py-libp2p host, to compare a peer's memory with.

    python -m benchmarks.harness.bare_host

It prints its anonymous memory, and ends when its standard input is closed. It must not import numpy
or this project's package, which would need memory too.
"""

import sys

import trio
from libp2p import new_host
from multiaddr import Multiaddr

from benchmarks.systems.child import anonymous_bytes, print_json


async def main() -> None:
    """Listen, print the memory and wait."""
    async with new_host().run(listen_addrs=[Multiaddr("/ip4/127.0.0.1/tcp/0")]):
        await trio.sleep(1.0)  # until its services have started
        print_json(anonymous=anonymous_bytes())
        sys.stdin.read()


if __name__ == "__main__":
    trio.run(main)
