"""Measures the memory, disk and time that peers need for a large bf16 model in the mode reduce.

    python -m benchmarks large_model --megabytes 1000 --keep-rounds 0

Each peer is a process with a `Peer` and other start weights, so all but the first download them.
Memory is the anonymous resident memory that a peer adds to its model, from before it is created.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from queue import Queue

import torch

from benchmarks.harness.results_output import create_parser, format_table, write
from p2pfl_torrent import Peer, PeerConfig

PEERS, ROUNDS = 3, 4
SHAPE = 2000, 2500  # of a tensor of 10 MB
INTERVAL = 0.1  # seconds between two samples


def anonymous_bytes() -> int:
    """Return this process's anonymous resident memory."""
    return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


def run_peer(
    number: int, config: PeerConfig, megabytes: int, addresses: Queue[str]
) -> dict[str, float]:
    """Take part in the run, and return this peer's peaks and times."""
    torch.manual_seed(number)
    model = torch.nn.ParameterList(torch.randn(SHAPE).bfloat16() for _ in range(megabytes // 10))
    if number:
        config = config.with_values(network__bootstrap=[addresses.get()])
    before, memory, disk = anonymous_bytes(), [0], [0]

    def announce(address: str) -> None:
        for _ in range(0 if number else PEERS - 1):
            addresses.put(address)

    def sample() -> None:
        while True:
            memory.append(anonymous_bytes() - before)
            with suppress(OSError):  # a file was deleted meanwhile
                files = Path(config.storage.state_dir).rglob("*")
                disk.append(sum(512 * file.stat().st_blocks for file in files))
            time.sleep(INTERVAL)

    threading.Thread(target=sample, daemon=True).start()
    with Peer(config, model, on_address=announce) as peer:
        began, cpu_began = time.monotonic(), time.process_time()
        for _ in peer.rounds():
            for tensor in model:
                tensor.data[0] += number
            assert len(peer.exchange(1).counted) == PEERS
        return {
            "memory_mb": max(memory) / 1e6,
            "disk_models": max(disk) / 1e6 / megabytes,
            "seconds_per_round": (time.monotonic() - began) / ROUNDS,
            "cpu_seconds_per_round": (time.process_time() - cpu_began) / ROUNDS,
        }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "large_model", "What a large model takes of memory, disk and time.",
        ("--megabytes", 100, "N", "size of the model, a multiple of 10"),
        ("--keep-rounds", 2, "N", "storage.keep_rounds"),
    )  # fmt: skip
    args = parser.parse_args(argv)
    config = PeerConfig().with_values(
        federate__mode="reduce", federate__client_num=PEERS, federate__total_round_num=ROUNDS,
        topology__type="full", storage__keep_rounds=args.keep_rounds,
    )  # fmt: skip
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as folder,
        context.Manager() as manager,
        ProcessPoolExecutor(PEERS, context) as pool,
    ):
        addresses = manager.Queue()
        configs = [config.with_values(storage__state_dir=f"{folder}/{k}") for k in range(PEERS)]
        runs = [
            pool.submit(run_peer, *each, args.megabytes, addresses) for each in enumerate(configs)
        ]
        peers = [run.result() for run in runs]
    result = {key: max(peer[key] for peer in peers) for key in peers[0]}
    write(args.json, result, format_table([result]))
    return 0
