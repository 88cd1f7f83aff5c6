"""Importance methods: which one is chosen, what it needs, and the ranks in published updates."""

import random
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any, get_args

import numpy as np
import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, ConfigError, GradientStats, Peer, PeerConfig
from p2pfl_torrent.core.model import importance
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture, Family
from p2pfl_torrent.core.model.importance import rank_scores, register_importance
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import ImportanceSwitched
from p2pfl_torrent.learning.state import describe
from p2pfl_torrent.peer.member.importance_scorer import ImportanceScorer, choose_method
from tests.peer.swarms import NUM_CHUNKS, Member, all_done, config, identities, swarm, until


@pytest.mark.parametrize("peer_class", [Peer, AsyncPeer])
@pytest.mark.parametrize("method", ["magnitude", "snip", "fisher", "adaptive"])
def test_a_gradient_method_without_statistics_is_an_error(peer_class: Any, method: str) -> None:
    settings = PeerConfig().with_values(chunk__importance_method=method)
    with pytest.raises(ConfigError, match=r"as gradients=GradientStats\(model, optimizer\)"):
        peer_class(settings, nn.Linear(8, 8))


def test_snip_without_cached_gradients_needs_samples() -> None:
    settings = PeerConfig().with_values(
        chunk__importance_method="snip", chunk__importance_config__snip__use_cached=False
    )
    with pytest.raises(ConfigError, match="use_cached is false"):
        Peer(settings, nn.Linear(8, 8), gradients=GradientStats(nn.Linear(8, 8)))


@pytest.mark.parametrize("method", ["fisher", "snip", "adaptive"])
def test_unusable_samples_are_an_error_when_the_peer_is_created(method: str) -> None:
    settings = PeerConfig().with_values(
        chunk__importance_method=method, chunk__importance_config__snip__use_cached=False
    )
    model = nn.Linear(8, 8)
    samples = torch.zeros(4, 9), torch.zeros(4, 8)
    stats = GradientStats(model, loss=nn.functional.mse_loss, samples=samples)
    with pytest.raises(ConfigError, match="cannot take gradients of its samples"):
        Peer(settings, model, gradients=stats)


def test_a_registered_method_ranks_the_chunks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(importance, "_own", {})
    register_importance("step", lambda now, start: max(abs(now[n] - start[n]).max() for n in now))
    settings = PeerConfig().with_values(chunk__importance_method="step").chunk
    method = choose_method(settings, None, None)
    layout = cut_model(describe(nn.Linear(8, 8)), num_chunks=2, block_size=4096)
    scorer = ImportanceScorer(settings, method, layout, random.Random(1), None)
    start = {"weight": np.zeros((8, 8), np.float32), "bias": np.zeros(8, np.float32)}
    now = {
        "weight": start["weight"] + np.array([[9]] + [[1]] * 7, np.float32),
        "bias": start["bias"] + 2,
    }
    assert scorer.method == "step"
    assert scorer.ranks(1, now, dict, lambda: start) == [1, 0]


def test_a_scorer_for_gradients_needs_statistics() -> None:
    layout = cut_model(describe(nn.Linear(8, 8)), num_chunks=2, block_size=4096)
    with pytest.raises(ConfigError, match="pass gradient statistics"):
        ImportanceScorer(PeerConfig().chunk, "snip", layout, random.Random(1), None)


class NoStatistics:
    """Gradient statistics that recorded nothing."""

    def __init__(self, *, has_samples: bool = False) -> None:
        self.has_samples = has_samples

    def try_samples(self, method: str) -> None:
        pass


def method_of(family: Family | None, *, given: bool = True, **values: object) -> str:
    """The method that ``auto``, the default, chooses."""
    gradients: Any = NoStatistics() if given else None
    architecture = Architecture(family, ()) if family is not None else None
    return choose_method(PeerConfig().with_values(**values).chunk, architecture, gradients)


def test_auto_chooses_by_the_architecture() -> None:
    families = get_args(Family)
    assert {family: method_of(family) for family in families} == {
        "cnn": "magnitude", "transformer": "fisher", "hybrid": "adaptive", "small": "l2_norm",
        "large": "snip",
    }  # fmt: skip
    assert {method_of(family, given=False) for family in families} == {"change"}
    assert method_of(None) == "change"  # the architecture is unknown


def test_a_configured_architecture_overrides_the_detected_one() -> None:
    assert method_of("small", chunk__architecture="large") == "snip"
    assert method_of("cnn", chunk__architecture="uniform") == "magnitude"
    assert method_of("cnn", chunk__importance_method="delta") == "delta"


def test_a_method_chosen_by_auto_may_need_samples() -> None:
    with pytest.raises(ConfigError, match="use_cached is false"):
        method_of("large", chunk__importance_config__snip__use_cached=False)


def test_adaptive_needs_no_statistics_for_methods_without_gradients() -> None:
    settings = PeerConfig().with_values(
        chunk__importance_method="adaptive", chunk__importance_config__adaptive__late="delta"
    )
    Peer(settings, nn.Linear(8, 8))


@pytest.mark.thorough
async def test_relayed_manifests_have_the_owners_ranks(tmp_path: Path) -> None:
    ids = identities(tmp_path, 4)
    async with swarm(
        4,
        state_dirs=tmp_path,
        chunk={"importance_method": "delta"},
        topology={"type": "custom", "custom_graph": {1: [2], 2: [3], 3: [4]}, "members": ids},
    ) as members:
        ranks: dict[tuple[str, str], list[int]] = {}

        def ranks_seen() -> dict[tuple[str, str], list[int]]:
            return {
                (member.id, owner): [entry.rank for entry in update.manifest.entries]
                for member in members
                for owner in ids
                if (update := member.exchange_driver.machine.registry.find(owner, 1)) is not None
            }

        def all_seen() -> bool:
            if len(members) == 4 and all_open(members):
                ranks.update(ranks_seen())
            return len(ranks) == 16

        await until(all_seen)
        await all_done(members)
    assert (
        len({tuple(ranks[owner, owner]) for owner in ids}) > 1
    )  # the updates have different ranks
    for (_, owner), seen in ranks.items():
        assert seen == ranks[owner, owner]
    for member in members:
        assert all(report.completeness == 1.0 for report in member.reports)


def all_open(members: list[Member]) -> bool:
    """Whether the components of all members exist."""
    return all(member.node.snapshot() is not None for member in members)


class Learner:
    """One of two peers, which trains with a hooked optimizer.

    Attributes:
        ranks: of its update of round 1.
        expected: ranks by mean abs(g * w), computed from its own gradients.
    """

    def __init__(self, bootstrap: list[str], seed: int) -> None:
        torch.manual_seed(seed)
        layers = (nn.Linear(64, 64, bias=False) for _ in range(NUM_CHUNKS))
        self.model = nn.Sequential(*layers)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        chunk = {
            "importance_method": "adaptive",
            "importance_config": {"adaptive": {"early": "snip", "late": "random", "patience": 1}},
        }
        gradients = GradientStats(self.model, self.optimizer)
        self.peer = AsyncPeer(
            config(2, bootstrap, "", {"chunk": chunk}), self.model, gradients=gradients
        )
        self.events = self.peer.events()
        self.reports: list[RoundReport] = []
        self.ranks: list[int] = []
        self.expected: list[int] = []

    async def take_part(self, *, exchanges_untrained: bool = False) -> None:
        async with self.peer as peer, aclosing(peer.rounds()) as rounds:
            async for round in rounds:
                if exchanges_untrained and round == 1:
                    with pytest.raises(ConfigError, match="GradientStats saw none of the weights"):
                        await peer.exchange(num_samples=4)
                self.model(torch.randn(4, 64)).square().sum().backward()
                if round == 1:
                    weights = dict(self.model.named_parameters()).values()
                    products = [(w.grad * w).abs().mean().item() for w in weights]  # type: ignore[operator]  # used
                    self.expected = rank_scores(products)
                self.optimizer.step()
                self.optimizer.zero_grad()
                self.reports.append(await peer.exchange(num_samples=4, metrics={"loss": 1.0}))
                if round == 1:
                    registry = peer._runner.member.connection.exchange.machine.registry
                    update = registry.find(PeerId(peer.peer_id), 1)
                    assert update is not None
                    self.ranks = [entry.rank for entry in update.manifest.entries]


async def test_ranks_follow_the_gradients_of_the_training() -> None:
    first, second = await two_learners()
    for learner in (first, second):
        assert learner.ranks == learner.expected
        events = [
            event for event in learner.events.drain() if isinstance(event, ImportanceSwitched)
        ]
        assert [(event.round, event.method) for event in events] == [(3, "random")]
        assert [report.importance_method for report in learner.reports] == ["snip", "snip"]
    assert first.expected != second.expected


@pytest.mark.thorough
async def test_an_exchange_without_gradients_is_an_error_and_may_be_repeated() -> None:
    for learner in await two_learners(exchanges_untrained=True):
        assert learner.ranks == learner.expected
        assert {report.completeness for report in learner.reports} == {1.0}


async def two_learners(*, exchanges_untrained: bool = False) -> tuple[Learner, Learner]:
    """Two learners that have finished all rounds."""
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            first = Learner([], 1)
            nursery.start_soon(partial(first.take_part, exchanges_untrained=exchanges_untrained))
            await until(lambda: bool(first.peer.addrs))
            second = Learner(list(first.peer.addrs), 2)
            nursery.start_soon(partial(second.take_part, exchanges_untrained=exchanges_untrained))
    return first, second
