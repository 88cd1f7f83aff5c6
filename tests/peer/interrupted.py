"""A program that a test interrupts with Ctrl-C.

    python -m tests.peer.interrupted STYLE MOMENT STATE_DIR

It prints "now" when it reaches MOMENT. After KeyboardInterrupt, it prints "released" if the peer
has stopped and another one can use its state directory.
"""

import sys
import threading
import time

import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, Peer, PeerConfig
from p2pfl_torrent.core.exchange.exchange_events import CloseRound, MissedRound
from p2pfl_torrent.core.user_events import Joined

FOREVER = 3600.0


def config(state_dir: str, bootstrap: list[str], **bittorrent: object) -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {"mode": "swarm", "client_num": 2, "join_timeout": FOREVER},
            "bittorrent": bittorrent,
            "network": {"bootstrap": bootstrap},
            "storage": {"state_dir": state_dir},
        }
    )


def print_when_joined(peer: Peer | AsyncPeer) -> None:
    events = peer.events()

    def wait() -> None:
        if any(isinstance(event, Joined) for event in events):
            print("now", flush=True)

    threading.Thread(target=wait, daemon=True).start()


def print_when_exchanging(peer: Peer | AsyncPeer) -> None:
    exchange = peer._runner.member.connection.exchange
    outcome = exchange.wait_for_outcome

    async def waiting() -> CloseRound | MissedRound:
        print("now", flush=True)
        return await outcome()

    exchange.wait_for_outcome = waiting  # type: ignore[method-assign]


class OtherMember:
    """Another member, in its own threads. Its training never ends."""

    def __init__(self) -> None:
        self.address = ""
        self._is_listening = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()
        self._is_listening.wait()

    def _run(self) -> None:
        with Peer(config("", []), nn.Linear(4, 2), on_address=self._set_address):
            time.sleep(FOREVER)

    def _set_address(self, address: str) -> None:
        self.address = address
        self._is_listening.set()


async def print_and_sleep() -> None:
    print("now", flush=True)
    await trio.sleep_forever()


def blocking(moment: str, state_dir: str) -> None:
    bootstrap = [] if moment == "enter" else [OtherMember().address]
    peer = Peer(config(state_dir, bootstrap), nn.Linear(4, 2))
    if moment == "enter":
        print_when_joined(peer)
    try:
        with peer:
            if moment == "exchange":
                print_when_exchanging(peer)
                peer.exchange(num_samples=1)
            elif moment == "training":
                print("now", flush=True)
                time.sleep(FOREVER)
            elif moment == "error":
                raise KeyboardInterrupt
            peer._runner.member.finish = print_and_sleep  # type: ignore[method-assign]
    finally:
        assert not peer._thread._thread.is_alive()


def sleep() -> None:
    time.sleep(FOREVER)


async def in_trio(moment: str, state_dir: str) -> None:
    bootstrap = [] if moment == "enter" else [OtherMember().address]
    peer = AsyncPeer(config(state_dir, bootstrap), nn.Linear(4, 2))
    if moment == "enter":
        print_when_joined(peer)
    async with peer:
        if moment == "exchange":
            print_when_exchanging(peer)
            await peer.exchange(num_samples=1)
        elif moment == "training":
            print("now", flush=True)
            in_thread = trio.to_thread.run_sync
            await in_thread(sleep, abandon_on_cancel=True)  # type: ignore[call-arg]  # mypy's fault
        elif moment == "error":
            raise KeyboardInterrupt
        peer._runner.member.finish = print_and_sleep  # type: ignore[method-assign]


def main() -> None:
    style, moment, state_dir = sys.argv[1:]
    try:
        if style == "blocking":
            blocking(moment, state_dir)
        else:
            trio.run(in_trio, moment, state_dir, restrict_keyboard_interrupt_to_checkpoints=True)
    except KeyboardInterrupt:
        with Peer(config(state_dir, [], enable=False), nn.Linear(4, 2)):
            print("released", flush=True)
            raise


if __name__ == "__main__":
    main()
