"""An asyncio service that answers requests with the swarm's model, and keeps learning.

python examples/asyncio_service.py 1             # prints its ADDRESS
python examples/asyncio_service.py 2 ADDRESS     # in another terminal

The run has no last round. Stop a site with Ctrl-C or SIGTERM at any time. The same command resumes
it, and it answers with the last common model at once, even while the other site is down.
"""

import asyncio
import copy
import signal
import sys
import time
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import cycle

import torch
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_torrent import (
    MemberChanged,
    Peer,
    PeerEvent,
    PeerStoppedError,
    RoundFinished,
    RoundStarted,
    WaitingForMembers,
)

ROUND_SECONDS = 1.0  # for which a site collects samples; a real service takes minutes or hours
show = partial(print, flush=True)


class Service:
    """Answers with a copy of the model, since the peer's own model changes in every step."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.samples: deque[tuple[torch.Tensor, torch.Tensor]] = deque(maxlen=10_000)
        self._served = copy.deepcopy(peer.model).eval()
        self._model_hash = ""

    async def refresh(self) -> None:
        """Load the last common weights, if they are new."""
        common = await asyncio.to_thread(self.peer.common_weights)
        if common is not None and common.model_hash != self._model_hash:
            state = await asyncio.to_thread(common.state_dict, self._served)
            self._served.load_state_dict(state)  # in the event loop, so between two requests
            self._model_hash = common.model_hash
            show(f"serves round {common.round}: model {common.model_hash[:16]}")

    @torch.no_grad()
    def answer(self, image: torch.Tensor) -> int:
        """Return the digit in an image."""
        return int(self._served(image).argmax())

    def train(self) -> None:
        """Join the swarm, and train on new samples until the peer is stopped. This blocks."""
        peer = self.peer
        optimizer = torch.optim.SGD(peer.model.parameters(), lr=0.05)
        with peer:
            for _ in peer.rounds():
                time.sleep(ROUND_SECONDS)
                count = len(self.samples)
                for step in range(1, count + 1):
                    image, label = self.samples.popleft()
                    optimizer.zero_grad()
                    nn.functional.cross_entropy(peer.model(image), label).backward()
                    optimizer.step()
                    peer.progress(step, count)  # raises after stop(), which ends a long training
                peer.exchange(num_samples=count)  # with 0, this site only gets the others' average


async def send_requests(service: Service, site: int) -> None:
    """Stand in for the service's users, who send images, and later correct the answers."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    batches = zip(images.float().div(16).split(100), labels.split(100), strict=True)
    for batch, digits in cycle(list(batches)[site - 1 :: 2]):
        await asyncio.sleep(site**2 * ROUND_SECONDS)  # so site 2 has no data in some rounds
        right = 0
        for image, digit in zip(batch, digits, strict=True):
            right += service.answer(image) == digit.item()
            service.samples.append((image, digit))
        show(f"answered {right} of {len(batch)} requests correctly")


def show_event(event: PeerEvent) -> None:
    """Print the rounds, and what happens to the other sites."""
    match event:
        case RoundFinished():
            show(event.report)
        case MemberChanged():
            show(f"{event.name}: {event.change}")
        case WaitingForMembers():
            show(f"{event.members} of {event.wanted} sites are here")


async def serve(site: int, address: list[str]) -> None:
    """Run a peer beside the service's other tasks. Cancelling this task stops the peer."""
    config = {
        "site": f"site-{site}",
        "address": address,
        "peers": 2,
        "rounds": "unlimited",
        "state_dir": f"service-{site}",
        "federate.absence_timeout": "1 h",  # for which the others wait for a stopped site
    }
    peer = Peer(config, nn.Linear(64, 10), on_address=show)
    signal.signal(signal.SIGTERM, lambda *_: peer.stop())
    events = peer.events()
    service = Service(peer)
    await service.refresh()  # from the state directory, if this site has run before
    training = asyncio.create_task(asyncio.to_thread(service.train))
    requests = asyncio.create_task(send_requests(service, site))
    try:
        while not training.done():
            await asyncio.wait([training], timeout=0.2)
            for event in events.drain():
                show_event(event)
                if isinstance(event, RoundStarted):
                    await service.refresh()
    finally:
        requests.cancel()
        peer.stop()  # asyncio cannot cancel a thread
        try:
            await training
        except PeerStoppedError as error:
            print(error, file=sys.stderr)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(serve(int(sys.argv[1]), sys.argv[2:]))
