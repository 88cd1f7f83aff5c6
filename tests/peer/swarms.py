"""Runs swarms of real peers in one trio program, with real hosts, stores and gossip."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig, RoundReport
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.node.experiments import idle_sites
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.peer.settled_peers import end_all_settled

TEST_TIMEOUT = 60.0  # seconds for any step, also on a busy machine
NUM_CHUNKS = 8
LAYERS = {"federate": {"mode": "auto"}, "chunk": {"progressive_share": 0.09}}
"""Sections for `auto` with layers in use; without a share, loopback carries exact values."""
PLAIN_SWARM = {"federate": {"mode": "swarm", "start_weights": "first", "secure_absent": -1}}
"""Sections for exact updates that every peer fetches. In secure sums, members may be missing."""
ANY_SECRET = "/secret/" + "a" * 32
"""Completes an address that no peer has printed."""
SECRET = "the secret of sites with fixed addresses"


class Member:
    """A peer of a test swarm, with all its events and reports.

    Attributes:
        number: from 1; member 1 starts the swarm.
        num_samples: different for each member.
        reports: of all exchanges so far.
        done: set when the member has finished its rounds and left.
    """

    def __init__(self, config: PeerConfig, number: int) -> None:
        torch.manual_seed(number)
        # 66 KB, so that chunks consist of several blocks of 1 KiB.
        layers = (nn.Linear(64, 128, bias=False), nn.ReLU(), nn.Linear(128, 64, bias=False))
        self.model = nn.Sequential(*layers)
        self._optimizer = SGD(self.model.parameters(), lr=1, momentum=0)
        self.peer = AsyncPeer(config, self.model, optimizer=self._optimizer)
        self.number = number
        self.num_samples = 10 * number
        self.reports: list[RoundReport] = []
        self.done = trio.Event()
        self._subscription = self.peer.events(backlog=100_000)
        self._events: list[PeerEvent] = []

    @property
    def id(self) -> PeerId:
        return PeerId(self.peer.peer_id)

    @property
    def node(self) -> PeerRunner:
        """The node behind the peer, for tests that inject faults."""
        return self.peer._runner

    @property
    def swarm_member(self) -> SwarmMember:
        return self.node.member

    @property
    def exchange_driver(self) -> ExchangeDriver:
        return self.node.member.connection.exchange

    @property
    def events(self) -> list[PeerEvent]:
        """All events so far."""
        self._events.extend(self._subscription.drain())
        return self._events

    def events_of[Event](self, kind: type[Event]) -> list[Event]:
        """All events of one type so far."""
        return [event for event in self.events if isinstance(event, kind)]

    async def take_part(self, before_exchange: BeforeExchange) -> None:
        """Join the swarm, train and exchange every round, and leave."""
        async with self.peer as peer, aclosing(peer.rounds()) as rounds:
            async for round in rounds:
                self._train(round)
                await before_exchange(self, round)
                self.reports.append(await peer.exchange(num_samples=self.num_samples))
        self.done.set()

    def _train(self, round: int) -> None:
        """Change the weights, differently for each member and round."""
        generator = torch.Generator().manual_seed(1000 * self.number + round)
        for weight in self.model.parameters():
            weight.grad = -0.1 * torch.randn(weight.shape, generator=generator)
        self._optimizer.step()


BeforeExchange = Callable[[Member, int], Awaitable[None]]


async def at_once(member: Member, round: int) -> None:
    """A ``before_exchange`` that does not wait."""


@asynccontextmanager
async def swarm(
    count: int,
    *,
    before_exchange: BeforeExchange = at_once,
    state_dirs: Path | None = None,
    **sections: dict[str, Any],
) -> AsyncIterator[list[Member]]:
    """Start members, each in its own task. They are cancelled at the end of the block.

    Args:
        before_exchange: awaited by every member in every round, after its training.
        state_dirs: contains the members' state directories, named 1, 2 and so on, which may contain
            their invitations.
        sections: configuration that is different from that of other tests.
    """
    idle_sites.reset()  # the members stand for new processes
    members: list[Member] = []
    async with trio.open_nursery() as nursery:
        for number in range(1, count + 1):
            address = list(members[0].peer.addrs) if members else []
            state_dir = "" if state_dirs is None else str(state_dirs / str(number))
            members.append(Member(config(count, address, state_dir, sections), number))
            nursery.start_soon(members[-1].take_part, before_exchange)
            if number == 1:
                await until(lambda: bool(members[0].peer.addrs))
        yield members
        nursery.cancel_scope.cancel()


def identities(state_dirs: Path, count: int) -> list[PeerId]:
    """Create the keys of members with these state directories, and return their ids."""
    peers = []
    for number in range(1, count + 1):
        folder = state_dirs / str(number)
        folder.mkdir()
        peers.append(PeerId(Identity.load_or_create(folder / "identity.key").peer_id))
    return peers


def config(
    count: int, bootstrap: list[str], state_dir: str, sections: dict[str, dict[str, Any]]
) -> PeerConfig:
    mapping: dict[str, dict[str, Any]] = {
        "federate": {
            **PLAIN_SWARM["federate"],
            "client_num": count,
            "total_round_num": 2,
            "join_timeout": TEST_TIMEOUT,
        },
        "chunk": {"num_chunks": NUM_CHUNKS, "block_size": 1024},
        "topology": {"type": "full"},
        "network": {"bootstrap": bootstrap},
        "storage": {"state_dir": state_dir},
    }
    invitation = Path(state_dir, "invitation")
    if state_dir and invitation.exists():
        mapping["security"] = {"invitation": str(invitation)}
    for name, keys in sections.items():
        mapping[name] = {**mapping.get(name, {}), **keys}
    return PeerConfig.from_mapping(mapping)


def claim_start(member: Member, base_hash: bytes) -> None:
    """Make a member name other start weights than it has, without taking that for damage."""

    async def check_nothing(round: int, expected: bytes) -> None:
        pass

    life = member.swarm_member.life
    life.base_hash = life.machine.state.start = base_hash
    if life.machine.mode.has_common_model:
        life.machine.sealing.seals.begin_round(life.round, base_hash)
    member.swarm_member.member_rounds.runner.context.storage.check_checkpoint = check_nothing


def has_layers(report: RoundReport) -> bool:
    """Whether an update has counted with only a part of its bytes."""
    return any(owner.merged and owner.depth < 0.5 for owner in report.owners)


async def all_done(members: list[Member]) -> None:
    """Wait until these members have finished their rounds and left."""
    with trio.fail_after(TEST_TIMEOUT):
        for member in members:
            await member.done.wait()


async def until(condition: Callable[[], bool]) -> None:
    """Wait until a condition holds; fail after ``TEST_TIMEOUT`` seconds."""
    with trio.fail_after(TEST_TIMEOUT):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await trio.sleep(0.01)


def forget_sites() -> None:
    """Let the next peers of this process stand for new programs."""
    end_all_settled()
    idle_sites.reset()
