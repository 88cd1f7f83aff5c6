"""One site of ``fleet_run``: the benchmark's training loop with ``attach``.

Its arguments are the folder that ``fleet_run`` has prepared, and the site's number.
"""

import json
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

import p2pfl_torrent
from benchmarks.learning.pooled.site_loop import SiteLoop
from benchmarks.learning.pooled.site_tasks import load_task
from benchmarks.learning.pooled.site_training import Method

KILLED = 2  # the number of the site that is killed once it has saved a checkpoint
CHECKPOINT = "checkpoint.safetensors"


def save(loop: SiteLoop, path: Path) -> None:
    """Write the model and the optimizer's state. The file appears only when it is complete."""
    tensors = dict(loop.model.state_dict())
    for name, parameter in loop.model.named_parameters():
        state = loop.optimizers[0].state[parameter]
        tensors |= {f"{name}/{key}": value for key, value in state.items()}
    unfinished = path.with_suffix(".partial")
    save_file({name: value.contiguous() for name, value in tensors.items()}, unfinished)
    unfinished.replace(path)


def load(loop: SiteLoop, path: Path) -> None:
    """Restore what ``save`` wrote."""
    tensors = load_file(path)
    loop.model.load_state_dict({name: tensors.pop(name) for name in loop.model.state_dict()})
    for entry, value in tensors.items():
        name, key = entry.split("/")
        parameter = loop.model.get_parameter(name)
        # A fused optimizer needs its moments in the parameter's memory format.
        like = parameter if value.shape == parameter.shape else value
        loop.optimizers[0].state[parameter][key] = torch.empty_like(like).copy_(value)


def main(folder: Path, number: int) -> None:
    """Train as one site, and save the final model in the folder."""
    torch.set_flush_denormal(True)
    job = json.loads((folder / "job.json").read_text("utf-8"))
    method = Method(**job["method"])
    task = load_task(job["task"], Path(job["data"]), job["seed"])
    data = task.train[number - 1]
    loop = SiteLoop(task, data, method.length(task, data), job["seed"], method.rounds)
    saved_at = loop.steps // 2 + loop.steps // method.rounds // 4  # early in a round
    step = 0
    if number == KILLED and (folder / CHECKPOINT).exists():
        load(loop, folder / CHECKPOINT)
        step = saved_at
    site = p2pfl_torrent.attach(
        loop.model,
        num_samples=len(data),
        total_steps=loop.steps,
        steps_done=step,
        rounds=method.rounds,
        optimizer=loop.optimizers[0],
        # The others wait for the killed site, so the result does not depend on its time to start.
        config=method.settings() | {"federate.start_weights": "same", "federate.min_members": 3},
    )
    while not site.is_finished:
        loop.run([step])
        step = site.step()
        if number == KILLED and step == saved_at:
            save(loop, folder / CHECKPOINT)
    weights = {name: value.contiguous() for name, value in loop.model.state_dict().items()}
    save_file(weights, folder / f"model-{number}.safetensors")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
