"""A loop of Accelerate with gradient accumulation. All processes of a launch are one site.

accelerate launch accelerate_loop.py 1             # prints its ADDRESS
accelerate launch accelerate_loop.py 2 ADDRESS     # in another terminal
"""

import sys

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, TensorDataset

import p2pfl_torrent

EPOCHS = 3
number, address = int(sys.argv[1]), sys.argv[2:]
torch.manual_seed(number)
x = torch.randn(1000, 16)
data = TensorDataset(x, x[:, :4].argmax(1))
model = torch.nn.Linear(16, 4)
accelerator = Accelerator(gradient_accumulation_steps=2)
model, optimizer, loader = accelerator.prepare(
    model, torch.optim.SGD(model.parameters(), lr=0.5), DataLoader(data, 32, shuffle=True)
)

site = p2pfl_torrent.attach(
    model,
    address,
    num_samples=len(data),
    epochs=EPOCHS,
    sync=True,
    optimizer=optimizer,
)
for _ in range(EPOCHS):
    losses = []
    for inputs, labels in loader:
        with accelerator.accumulate(model):
            loss = torch.nn.functional.cross_entropy(model(inputs), labels)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loss.item())
    site.step(sum(losses) / len(losses))
    site.sync()  # at every process, as accelerator.wait_for_everyone()
    accelerator.save_model(model, f"model-{number}")
