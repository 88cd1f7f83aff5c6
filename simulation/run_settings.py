"""The configuration of a simulated run: given by options, or drawn from its seed."""

import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice, product

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.auto_mode import CODEC, OVERLAY, choose
from p2pfl_torrent.config.open_keys import (
    MODE,
    OPEN_KEYS,
    aggregator_defaults,
    with_settings,
)
from p2pfl_torrent.config.open_keys import Settings as Settings
from p2pfl_torrent.config.sections import Origin
from p2pfl_torrent.config.stages import check_stages
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.secure_sums.sum_group import MAX_SUM_MEMBERS, MIN_SUM_MEMBERS

_MEDIAN_PEERS = 3  # real peers refuse a median of fewer
_NOISE = {"privacy.clip_norm": 10.0, "privacy.noise_multiplier": 0.05}
_REDUCE = {"federate.mode": "reduce"}
_SHARES = [  # codecs that read this key work with few other settings, and would seldom be drawn
    {"chunk.compression": name, "chunk.progressive_share": share}
    for name, codec in CODECS.items()
    if "chunk.progressive_share" in codec.reads
    for share in (0.0, 0.0, 0.03, 1.0)
]
_ROUTES: Sequence[Settings] = (  # a further entry would change what all recorded seeds draw
    *[{"federate.mode": m} for m in ("swarm", *MODES) if m not in ("distributed", "independent")],
    _REDUCE,
    {**_REDUCE, "topology.type": "groups", "topology.group_size": 3},
    {**_REDUCE, "federate.secure_sums": True},
)
_CHOICES: Sequence[Sequence[Settings]] = (
    [{}, *({"chunk.compression": name} for name in CODECS), *_SHARES],
    [{}, {}, {"chunk.delta": True}],
    [{}, {}, {}, {"chunk.zstd_level": 1} if zstd_frames.is_available() else {}],
    [{}, {}, {"federate.overlap": True}],
    [{}, {}, {}, _NOISE],
    [
        {"federate.aggregator": name}
        for name in ("fedavg", "fedavg", "fedadam", "nesterov", "scaffold", "fedmedian")
    ],
    [{}, *({"bittorrent.fill": name} for name in ("recycle", "renormalise", "round_start"))],
)
"""For each stage but the route, the settings from which one is drawn."""


_ID_PREFIX = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSU"  # four digits make it a PeerId


def _defaults(settings: Settings) -> PeerConfig:
    """Return the default values, with the keys of these settings marked as given."""
    return replace(PeerConfig(), _origin=Origin(frozenset(OPEN_KEYS).intersection(settings)))


def resolve_auto(settings: Settings, peers: int) -> Settings:
    """Return the settings with what real peers choose for ``federate.mode: auto``.

    Raises:
        ConfigError: no mode fits the other settings.
    """
    swarm: dict[str, object] = {"federate.client_num": peers}
    if settings.get("federate.secure_sums"):  # they need an allowlist with well-formed ids
        endings = islice(product("123456789", repeat=4), peers)
        swarm["security.allow"] = [_ID_PREFIX + "".join(ending) for ending in endings]
        swarm["security.admission"] = "allowlist"
    chosen = choose(with_settings(_defaults(settings), {**swarm, **settings}))
    return {
        **settings,
        MODE: chosen.federate.mode,
        OVERLAY: chosen.topology_type(),
        CODEC: chosen.chunk.compression,
    }


def configure(settings: Settings) -> PeerConfig:
    """Return a configuration; ConfigError if its stages do not work together.

    Other checks are left out, because simulated peers have no real ids or addresses. Nothing is
    chosen here: without a mode it is ``swarm``, and ``auto`` needs ``resolve_auto`` first.
    """
    defaults = aggregator_defaults(settings.get("federate.aggregator", ""))
    config = with_settings(_defaults(settings), {MODE: "swarm", **defaults, **settings})
    if MODES[config.federate.mode].needs_direct_links and config.topology.type != "groups":
        config = replace(config, topology=replace(config.topology, type="full"))
    check_stages(config, make_aggregator(config.federate.aggregator))
    return config


def draw_settings(seed: int, peers: int) -> Settings:
    """Return a route, and settings of the other stages that work with it and with each other."""
    rng = random.Random(f"settings {seed}")
    has_sums = MIN_SUM_MEMBERS <= peers <= MAX_SUM_MEMBERS
    route = rng.choice([each for each in _ROUTES if has_sums or "federate.secure_sums" not in each])
    while True:
        settings = dict(route)
        for choices in _CHOICES:
            settings.update(rng.choice(choices))
        if peers < _MEDIAN_PEERS and settings["federate.aggregator"] == "fedmedian":
            continue
        try:
            configure(settings)
        except ConfigError:
            continue
        sampled = {**settings, "federate.sample": rng.choice([0, 0.5, 3])}
        with suppress(ConfigError):
            return sampled if configure(sampled).federate.sample else settings
        return settings
