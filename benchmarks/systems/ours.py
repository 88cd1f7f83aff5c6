"""A peer of our own swarm, with the real protocol, storage and averaging, but without torch.

    python -m benchmarks.systems.ours TASK [reduce [secure]]

With ``reduce`` it uses that exchange mode, and the time ends when the peer has the average.
``secure`` adds secure sums.

The time includes all of ``exchange`` until the last update has arrived: also cutting, hashing,
scoring and storing the peer's own update. In a round of the kind DIALLED, no peers are connected
when the time starts, and the exchange connects them, as when a swarm starts.
"""

import cProfile
import json
import os
import sys
import time
from pathlib import Path

import numpy as np
import trio

from benchmarks.swarm_member import MemberSpec, next_line, noise_model, noise_weights
from benchmarks.systems.child import (
    COUNTED,
    DIALLED,
    OPEN,
    SAMPLES,
    SystemTask,
    bytes_received,
    cpu_seconds,
    print_json,
    read_task,
)
from benchmarks.systems.mean import is_mean
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.model.tensors import Array, ModelSpec
from p2pfl_torrent.core.transfer.messages import encode_message
from p2pfl_torrent.overlay.identity import Identity, key_file
from p2pfl_torrent.peer.peer_runner import PeerRunner

ROUNDS = 8  # more than are measured, so that no peer leaves after the last one


def configuration(task: SystemTask, bootstrap: list[str], reduces: bool) -> PeerConfig:
    """Return the default configuration, except for longer time-outs and the mode."""
    return PeerConfig.from_mapping(
        {
            "federate": {
                "mode": "reduce" if reduces else "swarm",
                "client_num": task.peers,
                "total_round_num": ROUNDS,
                "join_timeout": 300.0,
            },
            "topology": {"type": task.topology},
            "bittorrent": {"timeout": 600.0},
            "network": {"bootstrap": bootstrap},
        }
    )


def with_secure_sums(config: PeerConfig, task: SystemTask) -> PeerConfig:
    """Give this peer a key that all processes can derive, and turn on secure sums among them."""
    keys = [Identity.ephemeral(place.to_bytes(32, "big")) for place in range(task.peers)]
    file = Path(task.scratch, "identity.key")
    file.touch(mode=0o600)
    file.write_bytes(key_file(keys[task.place]))
    return config.with_values(
        federate__secure_sums=True,
        security__admission="allowlist",
        security__allow=[key.peer_id for key in keys],
        storage__state_dir=task.scratch,
    )


def shapes_of(task: SystemTask) -> ModelSpec:
    """Return a model of the same size as the updates of the other systems."""
    size = task.update(task.place).stat().st_size
    return noise_model(MemberSpec({}, task.place, size / 1e6))


class ConnectionControl:
    """Closes and reopens all connections of a peer.

    Meanwhile its membership protocol runs without probing anybody, since a probe would connect.
    """

    def __init__(self, node: PeerRunner) -> None:
        self._exchange = node.member.connection.exchange
        self._membership = node.member.connection.membership
        self._host = node.local.host
        self._wanted = dict(self._exchange.neighbours)

    async def close(self) -> int:
        """Disconnect, and return how many peers are still connected: some may dial again."""
        self._membership.watch(())
        self._exchange.set_neighbours({})
        for peer in self._wanted:
            self._exchange.remove_member(
                peer
            )  # else the edge would stay until the end of the round
        async with trio.open_nursery() as nursery:
            for connected in self._host.connected_peers():
                nursery.start_soon(self._host.disconnect, connected)
        return len(self._host.connected_peers())

    def reopen(self) -> None:
        """Start to connect again, and return at once."""
        self._exchange.set_neighbours(self._wanted)
        self._membership.watch(self._wanted)


async def one_round(node: PeerRunner, task: SystemTask, reduces: bool) -> bool:
    """Prepare and run one round. Return False if there is none."""
    line = await next_line()
    if not line:
        return False
    kind = line.split()[1]
    # The update of an OPEN round is that in the peer's file. Others differ, as after training.
    seed = task.place + 1 if kind == OPEN else [task.place + 1, *kind.encode()]
    update = noise_weights(shapes_of(task), np.random.default_rng(seed))
    links = ConnectionControl(node) if kind == DIALLED else None
    profile = cProfile.Profile() if kind == COUNTED and task.place == task.peers - 1 else None
    received = bytes_received()  # before any process starts
    print_json(prepared=True, links=await links.close() if links else 0)
    while (await next_line()).strip() == "part":
        print_json(prepared=True, links=await links.close() if links else 0)
    used = cpu_seconds()
    if links:
        links.reopen()
    if profile:
        profile.enable()
    began = time.monotonic()
    result = await node.member.exchange(update, SAMPLES, {})
    report, merged = result.report, time.monotonic()
    print_json(ended=merged if reduces else began + report.exchange_seconds, merged=merged)
    await next_line()
    used, received = cpu_seconds() - used, bytes_received() - received
    counts = finish_counting(profile) if profile else {}
    is_right = not reduces or kind != OPEN or is_mean(task, flat(result.weights or {}))
    print_json(
        cpu_seconds=used,
        received=received,
        digest=report.model_hash,
        complete=report.closed_by == "complete" and is_right,
        payload=report.bytes_payload,
        duplicate=report.bytes_duplicate,
        **counts,
    )
    return True


def finish_counting(profile: cProfile.Profile) -> dict[str, int]:
    """Return the function calls in the network's thread, and the messages sent on chunk streams."""
    profile.disable()
    calls = [(entry.code, entry.callcount) for entry in profile.getstats()]
    return {
        "calls": sum(count for _, count in calls),
        "messages": sum(count for code, count in calls if code is encode_message.__code__),
    }


def flat(weights: dict[str, Array]) -> Array:
    """Return all weights as one vector, in the order of the updates' files."""
    return np.concatenate([array.reshape(-1) for array in weights.values()])


async def main(task: SystemTask, reduces: bool, is_secure: bool) -> None:
    shapes = shapes_of(task)
    start = noise_weights(shapes, np.random.default_rng(0))
    bootstrap: list[str] = []
    if task.place:  # the first peer creates the swarm, so it starts before the others
        print_json(address=None)
        bootstrap = [json.loads(await next_line())[0]]
    config = configuration(task, bootstrap, reduces)
    if is_secure:
        config = with_secure_sums(config, task)
    node = PeerRunner(config, shapes, start, on_address=None if task.place else tell_address)
    async with node.run():
        if not task.place:
            await next_line()  # the list of addresses, which the first peer does not need
        print_json(ready=True)
        while await one_round(node, task, reduces):
            pass


def tell_address(address: str) -> None:
    print_json(address=address)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    trio.run(main, read_task(), "reduce" in sys.argv[2:], "secure" in sys.argv[2:])
