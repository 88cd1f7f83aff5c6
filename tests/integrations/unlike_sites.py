"""One training with BatchNorm at two sites with unlike inputs. As a program, it is a rank of one.

Each step takes all of a site's samples, so every way to run it must give the same model.
"""

import sys

import torch
import torch.distributed as dist
from safetensors.torch import save_model
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl_torrent import attach

ROUNDS, STEPS, RATE = 6, 12, 0.03
PLAIN = {
    "federate.mode": "auto",
    "federate.total_round_num": ROUNDS,
    "federate.join_timeout": 120,
    "federate.absence_timeout": 120,
    "chunk.compression": "none",
    "chunk.norm_policy": "average",
}
CORRECTED = {**PLAIN, "federate.drift_correction": "on", "chunk.norm_policy": "restate"}
FOR_ADAM = {**PLAIN, "federate.adam_correction": "on", "chunk.norm_policy": "restate"}
CORRECTIONS = {"drift": CORRECTED, "adam": FOR_ADAM}


def samples(site, *, is_unlike=True):
    x = torch.randn(128, 4, generator=torch.Generator().manual_seed(site))
    return (0.3 * x + 2 if site and is_unlike else x), x.argmax(1)


def network():
    """Its weights come from a generator of its own, because sites may share a process."""
    first = nn.Linear(4, 16, bias=False)
    model = nn.Sequential(first, nn.BatchNorm1d(16, momentum=0.3), nn.Tanh(), nn.Linear(16, 4))
    generator = torch.Generator().manual_seed(0)
    for parameter in (first.weight, *model[3].parameters()):
        parameter.data.normal_(0, 0.3, generator=generator)
    return model


def train(model, optimizer, data, site, until=ROUNDS * STEPS):
    for _ in range(site.steps_done, until):
        optimizer.zero_grad()
        cross_entropy(model(data[0]), data[1]).backward()
        optimizer.step()
        site.step()


def attached(model, optimizer, config, **options):
    defaults = {"steps_per_round": STEPS, "show_progress": False, "on_address": None}
    return attach(model, config=config, num_samples=128, optimizer=optimizer, **defaults | options)


def rank_of_second_site(kind, rank, correction, folder, address):
    dist.init_process_group("gloo", f"file://{folder}/ranks", rank=int(rank), world_size=2)
    model = nn.parallel.DistributedDataParallel(network())
    if kind == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=RATE)
    else:
        optimizer = torch.optim.Adam(model.parameters(), RATE)
    site = attached(model, optimizer, CORRECTIONS[correction], address=address)
    train(model, optimizer, samples(1), site)
    assert not optimizer._optimizer_step_pre_hooks
    save_model(model.module, f"{folder}/{rank}.safetensors")
    dist.destroy_process_group()


if __name__ == "__main__":
    rank_of_second_site(*sys.argv[1:])
