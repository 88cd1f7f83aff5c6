"""Measures what federating costs a program that trains on a GPU: in a step, and at a round's end.

    python -m benchmarks gpu --model gpt2 --compile --set chunk.compression=none

Two sites with state directories train a model with random weights in bfloat16. The first is
measured, without the library and then with it. The second takes two steps in a round, so that it
hardly uses the GPU. Figures are medians of all rounds but the first two and the last.

Afterwards, the same processes average the model with gloo, and each saves it durably. That time
includes no copy from or to the GPU. Without a GPU, only the model "tiny" ends soon.
"""

import multiprocessing
import resource
import tempfile
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from queue import Queue
from statistics import median
from typing import Any

import torch
import yaml

from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.harness.stage_times import time_stages
from benchmarks.large_model import join_gloo, time_gloo
from p2pfl_torrent import attach
from p2pfl_torrent.peer.model.local_model import LocalModel

ROUNDS = 6
MEASURED = slice(2, -1)
BATCHES = {"tiny": 2, "resnet50": 128, "gpt2": 16, "llama-1b": 8, "lora-7b": 2}
TOKENS = 1024


def make_model(name: str) -> Any:
    """Return a model of transformers with random weights, on the default device."""
    import transformers

    hf: Any = transformers
    if name == "resnet50":
        model = hf.ResNetForImageClassification(hf.ResNetConfig(num_labels=1000))
        return model.to(memory_format=torch.channels_last)
    if name in ("tiny", "gpt2"):
        sizes = {"n_embd": 12, "n_layer": 1, "vocab_size": 1000} if name == "tiny" else {}
        ends = {"bos_token_id": 0, "eos_token_id": 0}
        return hf.GPT2LMHeadModel(hf.GPT2Config(use_cache=False, **ends, **sizes))
    sizes = {"hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 22}
    sizes = sizes | {"num_key_value_heads": 4} if name == "llama-1b" else {}
    config = hf.LlamaConfig(use_cache=False, **sizes)
    model = hf.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    if name == "llama-1b":
        return model
    import peft

    return peft.get_peft_model(model, peft.LoraConfig(r=16, target_modules=["q_proj", "v_proj"]))


def make_batch(name: str) -> dict[str, torch.Tensor]:
    """Return random arguments for the model, on the default device."""
    size = BATCHES[name]
    if name == "resnet50":
        images = torch.randn(size, 3, 224, 224).to(memory_format=torch.channels_last)
        return {"pixel_values": images, "labels": torch.randint(1000, (size,))}
    tokens = torch.randint(1000, (size, 8 if name == "tiny" else TOKENS))
    return {"input_ids": tokens, "labels": tokens}


class Training:
    """A model with AdamW and one batch, on the GPU if there is one."""

    def __init__(self, name: str, seed: int) -> None:
        self.device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        with self.device:
            torch.manual_seed(0)
            self.model = make_model(name)
            torch.manual_seed(seed)
            self._batch = make_batch(name)
        self.trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = torch.optim.AdamW(self.trained, lr=1e-4, fused=True)

    def step(self) -> Any:
        """Take a step, and return its loss."""
        with torch.autocast(self.device.type, torch.bfloat16):
            loss = self.model(**self._batch).loss
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss

    def seconds(self, function: Callable[[], object], repeats: int = 1) -> float:
        """Return the mean time of some calls, including the work that they queue on the GPU."""
        synchronize = torch.get_device_module(self.device).synchronize
        synchronize()
        began = time.perf_counter()
        for _ in range(repeats):
            function()
        synchronize()
        return (time.perf_counter() - began) / repeats

    def peaks(self) -> dict[str, float]:
        """Return the most memory that this process has used so far."""
        on_gpu = torch.cuda.max_memory_allocated() if self.device.type == "cuda" else 0
        on_host = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return {"gpu_mb": on_gpu / 1e6, "host_mb": on_host / 1e6}


def time_method(name: str, times: list[float]) -> None:
    """Add the seconds of each call of a method of `LocalModel` to a list."""
    method = getattr(LocalModel, name)

    def timed(*arguments: Any, **keywords: Any) -> Any:
        began = time.perf_counter()
        result = method(*arguments, **keywords)
        times.append(time.perf_counter() - began)
        return result

    setattr(LocalModel, name, timed)


def run_site(number: int, args: Namespace, folder: Path, addresses: Queue[str]) -> dict[str, Any]:
    """Train alone and then in the swarm, and return this site's figures."""
    training = Training(args.model, seed=1 + number)
    if args.compile and not number:
        training.model.compile()
    steps = 2 if number else args.steps
    gloo = join_gloo(folder / "gloo", number, 2)
    training.seconds(training.step, 3)
    gloo.barrier().wait()
    plain = {"step_ms": 1e3 * training.seconds(training.step, steps), **training.peaks()}

    times: dict[str, list[float]] = defaultdict(list)
    time_method("arrays", times["read the model"])
    time_method("apply_result", times["write the model"])
    stages = time_stages()
    given = (each.partition("=") for each in args.set)
    options = {key.replace(".", "__"): yaml.safe_load(value) for key, _, value in given}
    site = attach(
        training.model, addresses.get() if number else None, num_samples=1000, peers=2,
        total_steps=ROUNDS * steps, rounds=ROUNDS, optimizer=training.optimizer,
        state_dir=folder / str(number), on_address=addresses.put, show_progress=False, **options,
    )  # fmt: skip
    step_seconds = []
    for _ in range(ROUNDS):
        step_seconds.append(training.seconds(lambda: site.step(training.step()), steps - 1))
        loss = training.step()
        training.seconds(gloo.barrier().wait)
        times["the whole wait"].append(training.seconds(partial(site.step, loss)))
    federated = {"step_ms": 1e3 * median(step_seconds[MEASURED]), **training.peaks()}
    site.close()

    waits = {stage: [seconds for seconds, _ in each] for stage, each in stages.items()}
    waits = {"read the model": [], **waits, **times}
    on_host = torch.nn.ParameterList(each.detach().cpu() for each in training.trained)
    return {
        "gpu": torch.cuda.get_device_name() if training.device.type == "cuda" else "none",
        "torch": str(torch.__version__),
        "megabytes": sum(each.nbytes for each in training.trained) / 1e6,
        "exact_rounds": sum(report.is_exact for report in site.reports[MEASURED]),
        "gloo_seconds": time_gloo(gloo, on_host, folder),
        "training": [{"training": "alone", **plain}, {"training": "federated", **federated}],
        "stages": [
            {"stage": stage, "seconds": median(seconds[MEASURED] or seconds)}
            for stage, seconds in waits.items()
        ],
    }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "gpu", "What federating costs a training on a GPU.", ("--steps", 20, "N", "of a round")
    )
    parser.add_argument("--model", choices=BATCHES, default="gpt2")
    parser.add_argument("--compile", action="store_true", help="use torch.compile")
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="a further setting"
    )
    args = parser.parse_args(argv)
    if args.steps < 2:
        parser.error("--steps is too small to time a step: give at least 2.")
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as folder,
        context.Manager() as manager,
        ProcessPoolExecutor(2, context) as pool,
    ):
        addresses = manager.Queue()
        runs = [pool.submit(run_site, number, args, Path(folder), addresses) for number in (0, 1)]
        result, _ = (run.result() for run in runs)
    summary = {key: value for key, value in result.items() if not isinstance(value, list)}
    lines = format_table([summary])
    for table in (result["training"], result["stages"]):
        lines += ["", *format_table(table)]
    write(args.json, result, lines)
    return 0
