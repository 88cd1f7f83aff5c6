"""A simulated network for tests, whose peers have names of one letter and random updates."""

import hashlib
import itertools
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np

import simulation
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy
from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.chunking import Layout, cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import Array, ModelHasher, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.chunk_sources import chunk_sources
from p2pfl_torrent.core.terms.genesis import Genesis, RoundTerms, Terms, TopologyTerms
from p2pfl_torrent.core.transfer.manifest import Manifest, block_hashes, make_manifest
from simulation.simulated_network import sign_as
from tests.core.picker_invariants import check_picker

MODEL = ModelSpec((TensorSpec("a", "F32", (64, 8)), TensorSpec("b", "F32", (8,))))
TERMS = RoundTerms(
    total=10,
    client_num=2,
    min_members=2,
    join_timeout=60.0,
    train_timeout=100.0,
    exchange_timeout=30.0,
    quorum=0.5,
    min_completion_ratio=0.0,
    max_staleness=2,
    fill_max_age=2,
    max_num_samples=10_000,
)

Counts = tuple[
    tuple[PeerId, int, float, tuple[int, ...], tuple[tuple[int, ev.Substitute], ...]], ...
]


@dataclass
class Node(simulation.SimulatedNode):
    """One peer, and all effects that its machine returned."""

    effects: list[ev.ExchangeEffect] = field(default_factory=list)
    updates: dict[int, UpdateId] = field(default_factory=dict)

    def counts(self, round: int) -> Counts:
        """Return what this peer merged in a round, to compare it with other peers."""
        return tuple(
            (
                c.manifest.owner,
                c.manifest.round,
                c.weight,
                c.chunks,
                tuple(sorted(c.substitutes.items())),
            )
            for c in self.closed[round].contributions
        )

    def told[Event](self, kind: type[Event]) -> list[Event]:
        """Return the events of one type that were reported to the user."""
        return [event for event in self.events if isinstance(event, kind)]

    def sent[Event](self, kind: type[Event]) -> list[Event]:
        """Return the effects of one type."""
        return [effect for effect in self.effects if isinstance(effect, kind)]


class World(simulation.SimulatedNetwork):
    """Peers with short names, on equal links."""

    def __init__(
        self,
        names: str | Sequence[str],
        *,
        edges: Iterable[str] | None = None,
        terms: RoundTerms = TERMS,
        model: ModelSpec = MODEL,
        chunks: int = 8,
        block_size: int = 128,
        latency: float = 0.01,
        rate: float = 1e6,
        gossip: bool = True,
        policy: ExchangePolicy | None = None,
        seed: int = 0,
        mode: str = "independent",
        aggregator: str = "fedavg",
    ) -> None:
        layout = cut_model(model, num_chunks=chunks, block_size=block_size)
        super().__init__(
            genesis=_genesis(terms, layout, mode, aggregator),
            layout=layout,
            links=simulation.EqualLinks(latency, rate),
            policy=policy,
            gossip=gossip,
            seed=seed,
        )
        for name in names:
            self.add(name)
        pairs = edges if edges is not None else map("".join, itertools.combinations(names, 2))
        for pair in pairs:
            self.link(pair[0], pair[1])
        self.members(names)

    # --- building ----------------------------------------------------------------------------

    def add(self, peer: str) -> Node:
        """Add a peer without any edge."""
        super().add(PeerId(peer))
        return self[peer]

    @property
    def peers(self) -> list[Node]:
        """All peers, including those that were killed."""
        return [self[name] for name in self.nodes]

    def _node(self, peer: PeerId, machine: ExchangeMachine) -> Node:
        return Node(peer, machine)

    def __getitem__(self, name: str) -> Node:
        node = self.nodes[PeerId(name)]
        assert isinstance(node, Node)
        return node

    def link(self, a: str, b: str) -> None:
        """Open both streams of an edge. They replace any that are open."""
        super().link(PeerId(a), PeerId(b))

    def unlink(self, a: str, b: str) -> None:
        """Break both streams of an edge."""
        super().unlink(PeerId(a), PeerId(b))

    def kill(self, peer: str) -> None:
        """Kill a peer. Its neighbours notice that its streams break."""
        super().kill(PeerId(peer))

    def members(self, live: Iterable[str], dead: Iterable[str] = (), since: int = 1) -> None:
        """Set which members all peers know, each taking part from round ``since`` on."""
        super().members(map(PeerId, live), map(PeerId, dead), since)

    # --- rounds ------------------------------------------------------------------------------

    def begin(self, round: int, names: Iterable[str] | None = None, **about: bool) -> None:
        """Begin a round at some peers, or at all that are alive."""
        for name in names if names is not None else list(self.nodes):
            if not self[name].killed:
                seal = b"" if about.get("caught_up") else None
                self.feed(
                    name, ev.RoundOpened(round, (), start=base_hash(round), seal=seal, **about)
                )

    def update(self, name: str, round: int, *, samples: int = 10, salt: str = "") -> Manifest:
        """Create, store and sign a peer's update. The same arguments give the same update."""
        arrays = weights(self.layout.spec, f"{name}/{round}/{salt}")
        files = [encode_plain_chunk(self.layout, k, arrays) for k in range(len(self.layout.chunks))]
        ranks = list(range(len(files)))
        random.Random(f"{name}{round}").shuffle(ranks)
        manifest = make_manifest(
            layout=self.layout,
            swarm=self.genesis.swarm_id,
            round=round,
            owner=PeerId(name),
            base_hash=base_hash(round),
            num_samples=samples,
            sizes=[len(data) for data in files],
            ranks=ranks,
            blocks=[block_hashes(data, self.layout.block_size) for data in files],
            sign=sign_as(name),
        )
        self[name].keep(manifest, files)
        return manifest

    def publish(self, name: str, round: int = 1, *, samples: int = 10) -> None:
        """Publish a peer's update, so that its exchange begins."""
        manifest = self.update(name, round, samples=samples)
        self[name].updates[round] = manifest.update
        self.feed(name, ev.UpdateReady(manifest))

    def play(self, round: int = 1, names: Iterable[str] | None = None) -> None:
        """Run a whole round, until all peers have closed it."""
        playing = list(names) if names is not None else list(self.nodes)
        self.begin(round, playing)
        for name in playing:
            self.publish(name, round)
        self.run_until(lambda: all(round in self[name].closed for name in playing))

    def aggregate(self, name: str, round: int) -> bytes:
        """Average what a peer merged in a round, and return the hash of the result."""
        node = self[name]
        sources = chunk_sources(self.layout, node.closed[round], self.genesis.terms)
        start = weights(self.layout.spec, f"start {round}")
        merged = ModelHasher(self.layout.spec)
        plan = AggregationPlan(self.layout, sources)
        plan.merge(node.read, start, lambda part, rows: merged.add(rows))
        return merged.digest()

    # --- time --------------------------------------------------------------------------------

    def feed(self, peer: str, event: ev.ExchangeEvent) -> list[ev.ExchangeEffect]:
        """Pass an event to a peer's machine, and carry out the effects."""
        return super().feed(PeerId(peer), event)

    def _fed(self, node: simulation.SimulatedNode, effects: list[ev.ExchangeEffect]) -> None:
        if self.fed % 5 == 0:  # not after every event, because it checks everything
            check_picker(node.machine.picker)
        self[node.name].effects.extend(effects)

    def tell(self, name: str, effect: ev.ExchangeEffect) -> None:
        """Carry out an effect that the peer's machine did not return."""
        self._apply(self[name], effect)

    # --- looking -----------------------------------------------------------------------------

    def picture(self, owner: str, round: int = 1) -> dict[str, str]:
        """Return the chunks of an owner's update that each live peer has: "#" here, "." missing."""
        update = self[owner].updates[round]
        return {
            node.name: _line(node.machine, update)
            for node in self.nodes.values()
            if not node.killed
        }


def _line(machine: ExchangeMachine, update: UpdateId) -> str:
    known = machine.registry.get(update)
    if known is None:
        return "?"
    return "".join("#" if chunk in known.held else "." for chunk in range(len(known.held)))


def exchanging(**about: Any) -> World:
    """Two peers that have just published, on links too slow to deliver any piece."""
    world = World("ab", **{"rate": 1e-3, **about})
    world.begin(1)
    for name in "ab":
        world.publish(name)
    return world


def base_hash(round: int) -> bytes:
    """Return the hash from which all peers begin a round."""
    return hashlib.sha256(f"base {round}".encode()).digest()


def weights(spec: ModelSpec, seed: str) -> dict[str, Array]:
    """Return random weights of a model; the same seed gives the same ones."""
    digest = hashlib.sha256(seed.encode()).digest()
    rng = np.random.default_rng(int.from_bytes(digest[:8], "big"))
    return {t.name: rng.standard_normal(t.shape).astype(np.float32) for t in spec.tensors}


def terms(**changes: float) -> RoundTerms:
    """Return TERMS with some changes."""
    return msgspec.structs.replace(TERMS, **changes)


def _genesis(round_terms: RoundTerms, layout: Layout, mode: str, aggregator: str) -> Genesis:
    topology = TopologyTerms("full", 3, 2, (), ())
    agreed = Terms(
        name="world",
        mode=mode,
        aggregator=aggregator,
        seed=0,
        model=layout.spec.fingerprint(),
        layout=layout.digest,
        topology=topology,
        rounds=round_terms,
    )
    return Genesis(terms=agreed, run_id="run", creator="a", initial_hash="00" * 32)
