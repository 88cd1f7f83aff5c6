"""As Hugging Face's scripts without a trainer: a shared cache, `map` in workers, and tqdm."""

import gzip

import datasets
import torch
from tqdm import tqdm

import p2pfl_torrent


def rows():
    for number in range(12_000):
        yield {"text": str(number)}


def encode(row):
    return {"x": [len(row["text"]) / 5], "y": [int(row["text"]) / 12_000]}


data = datasets.Dataset.from_generator(rows).map(encode, num_proc=2).with_format("torch")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.AdamW(model.parameters())
results = gzip.open("results.csv.gz", "wt")
site = p2pfl_torrent.attach(model, num_samples=len(data), total_steps=8, steps_per_round=4)
for batch in tqdm(data.shuffle().take(64).iter(8)):
    optimizer.zero_grad()
    loss = (model(batch["x"]) - batch["y"]).square().mean()
    loss.backward()
    optimizer.step()
    print(loss.item(), file=results)
    site.step()
