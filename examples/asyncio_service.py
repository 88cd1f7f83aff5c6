"""An asyncio service that starts a peer, watches its rounds, and stops it when it shuts down.

python examples/asyncio_service.py 1             # prints its ADDRESS
python examples/asyncio_service.py 2 ADDRESS     # in another terminal

Stop a site with Ctrl-C or SIGTERM at any time. The same command resumes it.
"""

import asyncio
import signal
import sys
from contextlib import suppress
from functools import partial

import torch
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_torrent import Peer, PeerStoppedError, RoundFinished

STEPS = 500  # in each round


def train(peer: Peer, site: int) -> None:
    """Join the swarm and train all rounds. This blocks, so it needs a thread."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    x = images[site - 1 :: 2].float() / 16
    y = labels[site - 1 :: 2]
    optimizer = torch.optim.SGD(peer.model.parameters(), lr=0.1)
    with peer:
        for _ in peer.rounds():
            for step, batch in enumerate(torch.randint(len(x), (STEPS, 32)), 1):
                optimizer.zero_grad()
                nn.functional.cross_entropy(peer.model(x[batch]), y[batch]).backward()
                optimizer.step()
                peer.progress(step, STEPS)  # raises after stop(), which ends a long training
            peer.exchange(num_samples=len(x))


async def watch(peer: Peer, training: asyncio.Task[None]) -> None:
    """Print the result of each round until the training has ended."""
    events = peer.events()
    while not training.done():
        await asyncio.wait([training], timeout=0.5)
        for event in events.drain():
            if isinstance(event, RoundFinished):
                print(f"round {event.report.round}: model {event.report.model_hash[:16]}")


async def serve(site: int, bootstrap: list[str]) -> None:
    """Run a peer beside the service's other tasks. Cancelling this task stops the peer."""
    config = {
        "federate.client_num": 2,
        "federate.total_round_num": 3,
        "federate.absence_timeout": "1 h",  # for which the others wait for a stopped site
        "network.bootstrap": bootstrap,
        "storage.state_dir": f"service-{site}",
    }
    peer = Peer(config, nn.Linear(64, 10), on_address=partial(print, flush=True))
    signal.signal(signal.SIGTERM, lambda *_: peer.stop())
    training = asyncio.create_task(asyncio.to_thread(train, peer, site))
    try:
        await watch(peer, training)
    finally:
        peer.stop()  # asyncio cannot cancel a thread
        try:
            await training
        except PeerStoppedError as error:
            print(error, file=sys.stderr)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(serve(int(sys.argv[1]), sys.argv[2:]))
