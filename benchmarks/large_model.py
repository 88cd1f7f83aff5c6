"""Measures the memory, disk and time that peers need for a large model, beside gloo.

    python -m benchmarks large_model --megabytes 1000 --settings init --dtype float32
    python -m benchmarks large_model --model HuggingFaceTB/SmolLM2-135M-Instruct --settings auto

Each peer is a process with a `Peer`, and noise stands in for its gradients. Without ``--model``,
each has other start weights, so all but the first download them. Memory is the anonymous resident
memory that a peer adds to its model and gradients, from before it is created. Written bytes are
those that the kernel has queued for the disk. Figures for a round are those of `exchange`, by the
median of all rounds but the first and the last, at the worst peer.

Afterwards, the same processes average the model with gloo, and each saves it durably. gloo neither
encrypts nor checks anything.
"""

import multiprocessing
import os
import tempfile
import threading
import time
from argparse import Namespace
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout, suppress
from datetime import timedelta
from io import StringIO
from pathlib import Path
from queue import Queue
from statistics import median
from typing import Any

import psutil
import torch
import torch.distributed as dist
import yaml
from safetensors.torch import load_file

from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.harness.stage_times import time_stages
from p2pfl_torrent import Peer, PeerConfig, cli

ROUNDS = 5
ROWS = 1000
ROW_BYTES = 10_000  # so that a tensor has 10 MB
INIT_OPTIONS = {"init": [], "drift": ["--drift-correction"]}
INTERVAL = 0.1  # seconds between two samples


def anonymous_bytes() -> int:
    """Return this process's anonymous resident memory."""
    return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


class Peaks:
    """Samples the added memory and the size of a directory, in a thread."""

    def __init__(self, directory: Path) -> None:
        self.memory = 0
        self.disk = 0
        self.cpu_seconds = 0.0
        threading.Thread(target=self._run, args=(directory, anonymous_bytes()), daemon=True).start()

    def _run(self, directory: Path, before: int) -> None:
        while True:
            self.memory = max(self.memory, anonymous_bytes() - before)
            with suppress(OSError):  # a file was deleted meanwhile
                files = map(Path.stat, directory.rglob("*"))
                blocks = {each.st_ino: each.st_blocks for each in files}
                self.disk = max(self.disk, 512 * sum(blocks.values()))
            self.cpu_seconds = time.thread_time()
            time.sleep(INTERVAL)


def make_config(settings: str, folder: str) -> PeerConfig:
    """Return the configuration that all peers share."""
    if settings not in INIT_OPTIONS:
        return PeerConfig().with_values(federate__mode=settings, topology__type="full")
    file = f"{folder}/swarm.yaml"
    with redirect_stdout(StringIO()):
        cli.main(["init", file, "--yes", *INIT_OPTIONS[settings]])
    return PeerConfig.load(file)


def weight_files(name: str) -> list[Path]:
    """Return the safetensors files of a folder, or of a model on Hugging Face."""
    if not Path(name).is_dir():
        from huggingface_hub import snapshot_download

        name = snapshot_download(name, allow_patterns="model*.safetensors")
    return sorted(Path(name).glob("model*.safetensors"))


def make_model(files: Sequence[Path], megabytes: int, dtype: torch.dtype) -> torch.nn.Module:
    """Return the floats in some files as parameters, or else random ones, with gradients."""
    if files:
        tensors = (each for file in files for each in load_file(file).values())
    else:
        tensors = (torch.randn(ROWS, ROW_BYTES // dtype.itemsize) for _ in range(megabytes // 10))
    floats = (each.to(dtype, copy=True) for each in tensors if each.is_floating_point())
    model = torch.nn.ParameterList(floats)
    for tensor in model:
        tensor.grad = torch.randn(tensor.shape).to(dtype)
    return model


def run_peer(
    number: int, config: PeerConfig, args: Namespace, files: list[Path], addresses: Queue[str]
) -> dict[str, Any]:
    """Take part in the run, and return this peer's peaks and times."""
    torch.manual_seed(number)
    torch.set_num_threads(1)
    model = make_model(files, args.megabytes, getattr(torch, args.dtype))
    size = sum(each.nbytes for each in model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr=3e-4 if files else 0.05)
    state_dir = Path(config.storage.state_dir)
    gloo = join_gloo(state_dir.with_name("gloo"), number, args.peers)
    if number:
        config = config.with_values(network__bootstrap=[addresses.get()])
    stages = time_stages()
    peaks = Peaks(state_dir)

    def announce(address: str) -> None:
        for _ in range(0 if number else args.peers - 1):
            addresses.put(address)

    def counters() -> dict[str, float]:
        return {
            "seconds_per_round": time.monotonic(),
            "cpu_seconds_per_round": time.process_time() - peaks.cpu_seconds,
            "written_models": psutil.Process().io_counters().write_bytes / size,
        }

    rounds = []
    with Peer(config, model, optimizer=optimizer, on_address=announce) as peer:
        for _ in peer.rounds():
            optimizer.step()
            gloo.barrier().wait()
            before = counters()
            report = peer.exchange(1)
            assert len(report.counted) == args.peers
            used = {key: value - before[key] for key, value in counters().items()}
            rounds.append({**used, "sent_models": report.bytes_uploaded / size})
        result = {"memory_mb": peaks.memory / 1e6, "disk_models": peaks.disk / size}
    return {
        "megabytes": size / 1e6,
        **result,
        **{key: median(each[key] for each in rounds[1:-1]) for key in rounds[0]},
        "gloo_seconds": time_gloo(gloo, model, state_dir),
        "stages": [
            {
                "stage": stage,
                "seconds": median(seconds for seconds, _ in times[1:-1]),
                "cpu_seconds": median(cpu_seconds for _, cpu_seconds in times[1:-1]),
            }
            for stage, times in stages.items()
        ],
    }


def join_gloo(file: Path, rank: int, count: int) -> Any:
    """Return a group of gloo. It is not the default group, whose ranks would form a single site."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.FileStore(str(file), count)  # type: ignore[attr-defined]
    return dist.ProcessGroupGloo(store, rank, count, timedelta(hours=1))


def time_gloo(gloo: Any, model: torch.nn.Module, directory: Path) -> float:
    """Return the seconds in which gloo averages a model, and all peers save it durably."""
    values = torch.cat([each.data.flatten() for each in model.parameters()])
    os.sync()  # or the disk would still be busy with the peers' files
    seconds = []
    for _ in range(3):
        with tempfile.TemporaryFile(dir=directory) as file:
            gloo.barrier().wait()
            began = time.monotonic()
            gloo.allreduce([values.div_(gloo.size())]).wait()
            file.write(values.view(torch.uint8).numpy().data)
            file.flush()
            os.fsync(file.fileno())
            gloo.barrier().wait()
            seconds.append(time.monotonic() - began)
    return median(seconds)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "large_model", "What a large model takes of memory, disk and time.",
        ("--megabytes", 100, "N", "size of the model, a multiple of 10"),
        ("--peers", 3, "N", "number of peers"),
        ("--keep-rounds", 2, "N", "storage.keep_rounds"),
    )  # fmt: skip
    parser.add_argument(
        "--model",
        metavar="NAME",
        help="a model on Hugging Face or in a folder; replaces --megabytes",
    )
    parser.add_argument("--dtype", choices=["bfloat16", "float16", "float32"], default="bfloat16")
    parser.add_argument(
        "--settings",
        choices=["reduce", "auto", *INIT_OPTIONS],
        default="reduce",
        help="the mode reduce without compression, the mode auto, the file of init, or that with "
        "drift corrected",
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="a further setting"
    )
    args = parser.parse_args(argv)
    files = weight_files(args.model) if args.model else []
    if args.model and not files:
        parser.error(f"{args.model} has no model.safetensors: choose another model.")
    given = (each.partition("=") for each in args.set)
    settings = {key.replace(".", "__"): yaml.safe_load(value) for key, _, value in given}
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as folder,
        context.Manager() as manager,
        ProcessPoolExecutor(args.peers, context) as pool,
    ):
        config = make_config(args.settings, folder).with_values(
            federate__client_num=args.peers,
            federate__total_round_num=ROUNDS,
            storage__keep_rounds=args.keep_rounds,
        )
        addresses = manager.Queue()
        runs = []
        for number in range(args.peers):
            own = config.with_values(**settings, storage__state_dir=f"{folder}/{number}")
            runs.append(pool.submit(run_peer, number, own, args, files, addresses))
        peers = [run.result() for run in runs]
    result = {key: max(peer[key] for peer in peers) for key in peers[0] if key != "stages"}
    stages = max(peers, key=lambda peer: peer["seconds_per_round"])["stages"]
    lines = [*format_table([result]), "", *format_table(stages)]
    write(args.json, {**result, "stages": stages}, lines)
    return 0
