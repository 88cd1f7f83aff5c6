"""A peer of an experiment: learns handwritten digits from its part of the data.

cd examples/experiment
python -m testnet up devices.toml train.py swarm.yaml --topology wheel

docs/tutorials/an-experiment.md compares graphs with it.
"""

import sys
from importlib.util import find_spec
from pathlib import Path

import graphs  # noqa: F401 - registers topologies, before the configuration names one
import numpy as np
import torch
from torch import nn

import p2pfl_torrent

TRAINING_IMAGES = 1400  # of 1,797; all peers test on the others
STEPS = 10  # in a round
BATCH = 16

config = p2pfl_torrent.PeerConfig.load(sys.argv[1])  # the testnet sets the part and the seed
task = config.task

# These are scikit-learn's digits. To import that package would take each peer seconds.
digits = Path(find_spec("sklearn").origin).parent / "datasets/data/digits.csv.gz"
table = torch.tensor(np.loadtxt(digits, delimiter=",", dtype=np.int64))
images = table[:, :64] / 16
labels = table[:, 64]

torch.manual_seed(config.swarm.seed)
train, test = torch.randperm(len(labels)).tensor_split([TRAINING_IMAGES])
mine = train[
    p2pfl_torrent.split_indices(
        labels[train], task.part, task.parts, task.partition, config.swarm.seed
    )
]

model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=task.lr)


def evaluate(model: nn.Module) -> dict[str, float]:
    """Return a model's accuracy on the test images."""
    return {"accuracy": (model(images[test]).argmax(1) == labels[test]).float().mean().item()}


with p2pfl_torrent.join(model, config=config, evaluate=evaluate) as peer:
    for _ in peer.rounds():
        for batch in mine[torch.randint(len(mine), (STEPS, BATCH))]:
            loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        peer.exchange(num_samples=len(mine))
