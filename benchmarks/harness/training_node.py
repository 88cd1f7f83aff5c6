"""A peer without torch for the benchmark `training`: it sends updates, or only receives them.

    python -m benchmarks.harness.training_node SPEC BYTES_PER_SECOND

The kernel limits what it sends to this rate on each connection, as a link would; 0 is unlimited.
Lines on standard input control it: ``share`` publishes an update and reports the end of the round;
``take wait`` reports when the other peer's update has arrived, and then sends one back.
"""

import json
import os
import socket
import sys
import time
from pathlib import Path

import numpy as np
import trio

from benchmarks.swarm_member import MemberSpec, next_line, noise_model, noise_weights
from benchmarks.systems.child import cpu_seconds, print_json
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.user_events import ChunkReceived, ManifestSeen, PeerEvent
from p2pfl_torrent.peer.node.event_feed import Subscription
from p2pfl_torrent.peer.peer_runner import PeerRunner

SO_MAX_PACING_RATE = 47  # on Linux; Python does not define it


class ArrivalWindow:
    """The time in which another peer's update arrives, by time.monotonic."""

    def __init__(self) -> None:
        self.began = 0.0
        self._missing = 0

    def is_over(self, event: PeerEvent, local: str) -> bool:
        """Process an event, and return whether the update is complete."""
        if isinstance(event, ManifestSeen) and event.owner != local:
            self.began, self._missing = time.monotonic(), event.payload_bytes
        elif isinstance(event, ChunkReceived) and event.owner != local:
            self._missing -= event.size
        return self.began > 0 and self._missing <= 0


def limit_rate(bytes_per_second: int) -> None:
    """Limit the rate of all current TCP connections of this process."""
    for entry in list(Path("/proc/self/fd").iterdir()):
        try:
            if not os.readlink(entry).startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(entry.name))) as one:
                if one.family in (socket.AF_INET, socket.AF_INET6):
                    one.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, bytes_per_second)
        except FileNotFoundError:
            pass  # the descriptor of this listing


def arrival(events: Subscription, local: str) -> tuple[float, float]:
    """Wait until the other peer's update has arrived, and return the start and end."""
    window = ArrivalWindow()
    for event in events:
        if window.is_over(event, local):
            break
    return window.began, time.monotonic()


async def main(spec: MemberSpec, bytes_per_second: int) -> None:
    shapes = noise_model(spec)
    rng = np.random.default_rng(spec.place + 1)
    config = PeerConfig.from_mapping(spec.config)
    start = noise_weights(shapes, np.random.default_rng(0))
    node = PeerRunner(config, shapes, start, on_address=lambda address: print_json(address=address))
    events = node.feed.subscribe()
    async with node.run():
        print_json(ready=node.peer_id)
        while line := (await next_line()).strip():
            if line.startswith("take"):
                used = cpu_seconds()
                events.drain()
                print_json(taking=True)
                window = await trio.to_thread.run_sync(arrival, events, node.peer_id)
                print_json(window=window, cpu_seconds=cpu_seconds() - used)
                await next_line()
            elif bytes_per_second:
                limit_rate(bytes_per_second)
            await node.member.exchange(noise_weights(shapes, rng), 100, {})
            print_json(shared=True)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    trio.run(main, MemberSpec(**json.loads(sys.argv[1])), int(sys.argv[2]))
