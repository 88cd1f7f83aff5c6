"""A site's program: ``site_program.py CONFIG NUMBER`` trains one round for each line of its input.

It prints a line of JSON with its address, and one before and after each round.
"""

import hashlib
import json
import sys

import torch

from p2pfl_torrent import Peer, PeerConfig, StateProgress


def tell(**values: object) -> None:
    print(json.dumps(values), flush=True)


def hash_of(model: torch.nn.Module) -> str:
    """Hash what the program sees, not what the library reports."""
    tensors = (tensor.double().numpy().tobytes() for tensor in model.state_dict().values())
    return hashlib.sha256(b"".join(tensors)).hexdigest()


def main(file: str, number: int) -> None:
    torch.manual_seed(number)
    model = torch.nn.Sequential(
        torch.nn.Embedding(300, 64),  # most rows stay unchanged
        torch.nn.Linear(64, 256),
        torch.nn.BatchNorm1d(256),
        torch.nn.Linear(256, 10),
    )
    model.register_parameter("coarse", torch.nn.Parameter(torch.ones(5000, dtype=torch.bfloat16)))
    peer = Peer(PeerConfig.load(file), model, on_address=lambda address: tell(address=address))
    events = peer.events()
    with peer:
        for round in peer.rounds():
            has_downloaded = any(isinstance(each, StateProgress) for each in events.drain())
            tell(begins=round, model=hash_of(model), has_downloaded=has_downloaded)
            sys.stdin.readline()
            tokens = torch.randint(30 * number, 30 * number + 40, (32,))
            model.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(tokens), tokens % 10)
            (loss + model.get_parameter("coarse")[:: number + 1].sum()).backward()
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter -= 0.1 * parameter.grad
            report = peer.exchange(num_samples=10 * number)
            counted = [owner for owner in report.owners if owner.weight > 0]
            tell(
                ended=round, model=hash_of(model), closed_by=report.closed_by, counted=len(counted)
            )


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
