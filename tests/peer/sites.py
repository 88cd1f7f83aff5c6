"""Runs one training program at several sites, through the public API alone."""

import copy
import warnings
from contextlib import aclosing
from dataclasses import dataclass, field

import torch
import trio

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.core.model.thresholds import make_thresholds, round_by_thresholds
from tests.peer.swarms import PLAIN_SWARM, TEST_TIMEOUT, identities

REDUCE = {"federate": {"mode": "reduce"}, "topology": {"type": "full"}}
SECURE = {
    "federate": {"mode": "reduce", "secure_sums": True, "secure_absent": 0},
    "topology": {"type": "full"},
}
NOISE = {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}
OVERLAP = {"federate": {"overlap": True}}
STOP = "stop"


def merged(*mappings):
    """Merge configurations; later keys replace earlier ones."""
    result = {}
    for mapping in mappings:
        for section, keys in mapping.items():
            result[section] = {**result.get(section, {}), **keys}
    return result


def weights(model):
    return {name: tensor.detach().clone() for name, tensor in model.state_dict().items()}


def are_equal(one, other):
    return all(torch.equal(tensor, other[name]) for name, tensor in one.items())


def mean(states, samples):
    """The weighted mean in float64."""
    return {
        name: sum(state[name].double() * n for state, n in zip(states, samples, strict=True))
        / sum(samples)
        for name in states[0]
    }


async def nudge(site, round):
    """Change each trainable value, differently for each site and round."""
    generator = torch.Generator().manual_seed(1000 * round + site.number)
    with torch.no_grad():
        for parameter in site.model.parameters():
            if parameter.requires_grad:
                parameter += 0.01 * torch.randn(parameter.shape, generator=generator)


def no_linger(number):
    """``changes`` for a finished site that is started again alone, and need not wait for others."""
    return {"bittorrent": {"linger": 0}}


def stopping_in(last, *, after_training=False):
    """Return a ``train`` that ends the loop in this round."""

    async def train(site, round):
        if round < last or after_training:
            await nudge(site, round)
        return STOP if round == last else None

    return train


@dataclass
class Site:
    """One site in one run. The dictionaries have an entry for each round."""

    number: int
    model: torch.nn.Module
    peer: AsyncPeer = None
    starts: dict = field(default_factory=dict)
    trained: dict = field(default_factory=dict)
    after: dict = field(default_factory=dict)
    reports: dict = field(default_factory=dict)
    has_left: trio.Event = field(default_factory=trio.Event)

    @property
    def final(self):
        return weights(self.model)


class Sites:
    """Sites with keys and state directories. Another call of ``run`` is a restart.

    Attributes:
        warnings: the texts of the Python warnings in the last run.
    """

    def __init__(self, folder, count, *settings):
        self.folder, self.count, self.warnings, self.running = folder, count, [], {}
        folder.mkdir(exist_ok=True)
        self.ids = identities(folder, count)
        base = {
            "federate": {"client_num": count, "total_round_num": 2, "join_timeout": TEST_TIMEOUT},
        }
        self.settings = merged(PLAIN_SWARM, base, *settings)
        if self.settings["federate"].get("secure_sums") and "security" not in self.settings:
            self.settings["security"] = {"admission": "allowlist", "allow": self.ids}

    def state_dir(self, number):
        return self.folder / str(number + 1)

    def warned(self, text):
        """The warnings that contain a text."""
        return [warning for warning in self.warnings if text in warning]

    async def run(
        self, model, train=nudge, *, samples=10, only=None, changes=None, options=None, program=None
    ):
        """Run the sites, and return them when all have left.

        Args:
            model: each site gets a copy; or a function that makes a site's model from its number.
            train: awaited with the site and the round. If it returns STOP, the loop ends.
            samples: a number, or a function of the site's number and the round.
            only: the numbers of the sites to start.
            changes: returns further settings for a site's number.
            options: returns further arguments of the peer for a site.
            program: awaited with the site inside the peer's block, in place of the usual loop.
        """
        addresses, self.running = [], {}
        with warnings.catch_warnings(record=True) as caught, trio.fail_after(2 * TEST_TIMEOUT):
            warnings.simplefilter("always")
            async with trio.open_nursery() as nursery:
                for number in range(self.count) if only is None else only:
                    is_module = isinstance(model, torch.nn.Module)
                    site = Site(number, copy.deepcopy(model) if is_module else model(number))
                    own = {
                        "network": {"bootstrap": addresses[:1]},
                        "storage": {"state_dir": str(self.state_dir(number))},
                    }
                    settings = merged(self.settings, own, changes(number) if changes else {})
                    listens = trio.Event()
                    site.peer = AsyncPeer(
                        PeerConfig.from_mapping(settings),
                        site.model,
                        on_address=lambda a, listens=listens: (addresses.append(a), listens.set()),
                        **(options(site) if options else {}),
                    )
                    self.running[number] = site
                    if program is None:
                        nursery.start_soon(_take_part, site, train, samples)
                    else:
                        nursery.start_soon(_run_program, site, program)
                    await listens.wait()
        self.warnings = [str(each.message) for each in caught]
        return list(self.running.values())


async def _run_program(site, program):
    async with site.peer:
        await program(site)
    site.has_left.set()


async def _take_part(site, train, samples):
    async with site.peer as peer, aclosing(peer.rounds()) as rounds:
        async for round in rounds:
            site.starts[round] = weights(site.model)
            if await train(site, round) == STOP:
                break
            site.trained[round] = weights(site.model)
            count = samples(site.number, round) if callable(samples) else samples
            site.reports[round] = await peer.exchange(count)
            site.after[round] = weights(site.model)
    site.has_left.set()


def rounded(values, dtype, name, *, round):
    """Return a round's result for a parameter, as a swarm with the default seed stores it."""
    if dtype != torch.bfloat16:
        return values.to(dtype)
    thresholds = make_thresholds(PeerConfig().swarm.seed, round, name, 0)
    bits = round_by_thresholds("BF16", values.float().numpy(), thresholds)
    return torch.from_numpy(bits).view(dtype)
