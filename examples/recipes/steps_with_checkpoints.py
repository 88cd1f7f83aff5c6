"""A loop of steps with its own schedule and checkpoints. Kill a site, and start it again.

python steps_with_checkpoints.py 1             # prints its ADDRESS
python steps_with_checkpoints.py 2 ADDRESS     # in another terminal
"""

import os
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

import p2pfl_torrent

STEPS = 60
number, address = int(sys.argv[1]), sys.argv[2:]
torch.manual_seed(number)
x = torch.randn(1000, 16)
y = x[:, :4].argmax(1)
model = torch.nn.Linear(16, 4)
optimizer = torch.optim.SGD(model.parameters())

checkpoint, step = Path(f"model-{number}.safetensors"), 0
if checkpoint.exists():
    state = load_file(checkpoint)
    step = int(state.pop("step"))
    model.load_state_dict(state)


def save(step):
    """Replace the checkpoint at once, so that neither a kill nor a power cut can damage it."""
    unfinished = checkpoint.with_suffix(".part")
    weights = {name: each.cpu().contiguous().clone() for name, each in model.state_dict().items()}
    save_file({**weights, "step": torch.tensor(step)}, unfinished)
    with unfinished.open("r+b") as file:
        os.fsync(file.fileno())
    unfinished.replace(checkpoint)


site = p2pfl_torrent.attach(
    model,
    address,
    num_samples=len(x),
    optimizer=optimizer,
    total_steps=STEPS,
    steps_per_round=20,
    steps_done=step,
    storage__state_dir=f"state-{number}",
)
step = site.steps_done  # the swarm may be in another round than the checkpoint
while not site.is_finished:
    optimizer.param_groups[0]["lr"] = 0.5 * (1 - step / STEPS)
    batch = torch.randint(len(x), (32,))
    loss = torch.nn.functional.cross_entropy(model(x[batch]), y[batch])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    step = site.step(loss)  # in place of step += 1
    if step % 10 == 0:
        save(step)
        print(f"step {step}: loss {loss:.2f}")
save(step)  # after a restart, attach may have finished the last round
