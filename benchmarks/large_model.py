"""Measures the memory, disk and time that peers need for a large model.

    python -m benchmarks large_model --megabytes 1000 --settings init --dtype float32

Each peer is a process with a `Peer` and other start weights, so all but the first download them.
Memory is the anonymous resident memory that a peer adds to its model and gradients, from before it
is created. Times are those of `exchange`, by the median of the rounds.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from queue import Queue
from statistics import median

import torch

from benchmarks.harness.results_output import create_parser, format_table, write
from p2pfl_torrent import Peer, PeerConfig, cli

PEERS = 3
ROUNDS = 4
ROWS = 1000
ROW_BYTES = 10_000  # so that a tensor has 10 MB
INIT_OPTIONS = {"init": [], "drift": ["--drift-correction"]}
INTERVAL = 0.1  # seconds between two samples


def anonymous_bytes() -> int:
    """Return this process's anonymous resident memory."""
    return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


def make_config(settings: str, folder: str) -> PeerConfig:
    """Return the configuration that all peers share."""
    if settings == "reduce":
        return PeerConfig().with_values(federate__mode="reduce", topology__type="full")
    file = f"{folder}/swarm.yaml"
    with redirect_stdout(StringIO()):
        cli.main(["init", file, "--yes", *INIT_OPTIONS[settings]])
    return PeerConfig.load(file)


def run_peer(
    number: int, config: PeerConfig, megabytes: int, dtype: torch.dtype, addresses: Queue[str]
) -> dict[str, float]:
    """Take part in the run, and return this peer's peaks and times."""
    torch.manual_seed(number)
    shape = ROWS, ROW_BYTES // dtype.itemsize
    model = torch.nn.ParameterList(torch.randn(shape).to(dtype) for _ in range(megabytes // 10))
    for tensor in model:
        tensor.grad = torch.randn(shape).to(dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    if number:
        config = config.with_values(network__bootstrap=[addresses.get()])
    before = anonymous_bytes()
    memory = [0]
    disk = [0]
    sampler_seconds = 0.0

    def announce(address: str) -> None:
        for _ in range(0 if number else PEERS - 1):
            addresses.put(address)

    def sample() -> None:
        nonlocal sampler_seconds
        while True:
            memory.append(anonymous_bytes() - before)
            with suppress(OSError):  # a file was deleted meanwhile
                files = Path(config.storage.state_dir).rglob("*")
                blocks = {each.st_ino: each.st_blocks for each in map(Path.stat, files)}
                disk.append(512 * sum(blocks.values()))
            sampler_seconds = time.thread_time()
            time.sleep(INTERVAL)

    threading.Thread(target=sample, daemon=True).start()
    with Peer(config, model, optimizer=optimizer, on_address=announce) as peer:
        seconds = []
        cpu_seconds = []
        for _ in peer.rounds():
            optimizer.step()
            began = time.monotonic()
            cpu_began = time.process_time() - sampler_seconds
            assert len(peer.exchange(1).counted) == PEERS
            seconds.append(time.monotonic() - began)
            cpu_seconds.append(time.process_time() - sampler_seconds - cpu_began)
        return {
            "memory_mb": max(memory) / 1e6,
            "disk_models": max(disk) / 1e6 / megabytes,
            "seconds_per_round": median(seconds),
            "cpu_seconds_per_round": median(cpu_seconds),
        }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "large_model", "What a large model takes of memory, disk and time.",
        ("--megabytes", 100, "N", "size of the model, a multiple of 10"),
        ("--keep-rounds", 2, "N", "storage.keep_rounds"),
    )  # fmt: skip
    parser.add_argument("--dtype", choices=["bfloat16", "float16", "float32"], default="bfloat16")
    parser.add_argument(
        "--settings",
        choices=["reduce", *INIT_OPTIONS],
        default="reduce",
        help="the mode reduce without compression, the file of init, or that with drift corrected",
    )
    args = parser.parse_args(argv)
    dtype = getattr(torch, args.dtype)
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as folder,
        context.Manager() as manager,
        ProcessPoolExecutor(PEERS, context) as pool,
    ):
        config = make_config(args.settings, folder).with_values(
            federate__client_num=PEERS,
            federate__total_round_num=ROUNDS,
            storage__keep_rounds=args.keep_rounds,
        )
        addresses = manager.Queue()
        configs = [config.with_values(storage__state_dir=f"{folder}/{k}") for k in range(PEERS)]
        runs = [
            pool.submit(run_peer, *each, args.megabytes, dtype, addresses)
            for each in enumerate(configs)
        ]
        peers = [run.result() for run in runs]
    result = {key: max(peer[key] for peer in peers) for key in peers[0]}
    write(args.json, result, format_table([result]))
    return 0
