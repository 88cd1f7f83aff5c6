"""Fine-tunes a pretrained ResNet-18 on the pictures of several hospitals.

Each hospital has its own in data/train/CLASS and data/test/CLASS, with classes numbered from 0.

    python prepare.py
    python -m testnet up hospitals train.py swarm.yaml --data 'sites/{part}'
"""

import argparse
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoModelForImageClassification

import p2pfl_torrent

MEAN, STD = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])  # of ImageNet


def load_pictures(folder, size):
    """Return the pictures in a folder, with their classes."""
    files = sorted(folder.glob("*/*.png"))
    if not files:
        raise SystemExit(f"{folder} has no pictures: run prepare.py, and give the testnet --data.")
    pixels = np.stack([Image.open(file).convert("RGB").resize((size, size)) for file in files])
    x = ((torch.from_numpy(pixels) / 255 - MEAN) / STD).permute(0, 3, 1, 2)
    return TensorDataset(x, torch.tensor([int(file.parent.name) for file in files]))


def train(model, optimizer, batches, site):
    """Train for one epoch, or until the swarm's last round is over."""
    model.train()
    for x, y in batches:
        loss = model(x.to(model.device), labels=y.to(model.device)).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        site.step(loss)
        if site.is_finished:
            return


@torch.no_grad()
def evaluate(model, data):
    """Return the accuracy on this hospital's test pictures."""
    model.eval()
    hits = [model(x.to(model.device)).logits.argmax(1).cpu() == y for x, y in DataLoader(data, 64)]
    return {"accuracy": torch.cat(hits).float().mean().item()}


def main():
    """Train as one hospital, and save the common model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("config", nargs="+", help="the swarm's YAML file, then this site's")
    parser.add_argument("--model", default="microsoft/resnet-18", help="its name or folder")
    parser.add_argument("--classes", type=int, default=10)
    parser.add_argument("--size", type=int, default=32, help="pixels; 224 for real pictures")
    parser.add_argument("--pooled", type=int, default=1440, help="training pictures of all sites")
    arguments = parser.parse_args()
    config = p2pfl_torrent.PeerConfig.load(*arguments.config)
    data = load_pictures(Path("data/train"), arguments.size)
    test_data = load_pictures(Path("data/test"), arguments.size)

    torch.manual_seed(config.swarm.seed)  # the new last layer must be the same everywhere
    model = AutoModelForImageClassification.from_pretrained(
        arguments.model, num_labels=arguments.classes, ignore_mismatched_sizes=True
    ).to("cuda" if torch.cuda.is_available() else "cpu")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.005, momentum=0.9)
    batches = DataLoader(data, batch_size=32, shuffle=True, drop_last=len(data) > 32)
    site = p2pfl_torrent.attach(
        model,
        num_samples=len(data),
        # A round has the steps of an epoch on all hospitals' pictures.
        steps_per_round=max(len(batches), arguments.pooled // batches.batch_size),
        config=arguments.config,
        optimizer=optimizer,
        evaluate=lambda model: evaluate(model, test_data),
    )
    while not site.is_finished:
        train(model, optimizer, batches, site)
    model.save_pretrained("trained")


if __name__ == "__main__":
    main()
