"""Runs the FedAvg server of ``harness.central_server``, or one of its clients.

The process whose index equals the number of peers is the server. Each client has one stream to it,
opened before the time starts. It sends its update with a hash, and receives the average with a
hash. The server sends the average to all clients at once, when it has all updates.
"""

import json
import time

import trio

from benchmarks.harness.central_server import (
    PROTOCOL,
    StarServer,
    StarTask,
    dial,
    digest_of,
    exchange,
)
from benchmarks.swarm_member import next_line
from benchmarks.systems.child import SystemTask, cpu_seconds, print_json, read_task
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity

LISTEN = ("/ip4/127.0.0.1/tcp/0",)


async def main(task: SystemTask) -> None:
    serves = task.place == task.peers
    star = StarTask("fedavg", task.place, task.peers, task.update(0).stat().st_size)
    async with open_host(Identity.ephemeral(), LISTEN if serves else ()) as host:
        if serves:
            server = StarServer(star, range(task.peers))
            host.set_handler(PROTOCOL, server.serve)
            print_json(address=host.addrs()[0])
            await next_line()
        else:
            print_json(address=None)
            stream = await dial(host, json.loads(await next_line())[-1], task.place)
            update = memoryview(task.update(task.place).read_bytes())
        print_json(ready=True)
        await next_line()
        print_json(prepared=True)
        await next_line()
        used = cpu_seconds()
        if serves:
            await server.averaged.wait()
            digest = server.digest
        else:
            digest = digest_of(await exchange(star, stream, update))
        print_json(ended=time.monotonic())
        await next_line()
        print_json(cpu_seconds=cpu_seconds() - used, digest=digest.hex())
        await next_line()


if __name__ == "__main__":
    trio.run(main, read_task())
