"""What ``federate.mode: auto`` chooses, keeps and refuses."""

import itertools

import pytest
import yaml

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.config.auto_mode import describe_choice, outgrown_warning
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.config_schema import FederateSection
from p2pfl_torrent.config.peer_config import config_warnings
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from tests.peer.sites import merged

BEST = "progressive"
RING = {1: [2, 5], 2: [1, 3], 3: [2, 4], 4: [3, 5], 5: [4, 1]}


def auto(*settings, peers=5):
    return PeerConfig.from_mapping(
        merged({"federate": {"mode": "auto", "client_num": peers}}, *settings)
    )


def route_of(config):
    return config.federate.mode, config.topology_type()


@pytest.mark.parametrize(
    ("peers", "settings", "mode", "overlay"),
    [
        (1, {}, "reduce", "full"),
        (39, {}, "reduce", "full"),
        (40, {}, "reduce", "groups"),
        (64, {"chunk": {"compression": "none"}}, "reduce", "full"),
        (65, {"chunk": {"compression": "none"}}, "reduce", "groups"),
        (64, {"federate": {"aggregator": "scaffold"}}, "reduce", "full"),
        (9, {"topology": {"group_size": 3}}, "reduce", "groups"),
        (9, {"topology": {"type": "groups"}}, "reduce", "groups"),
        (65, {"topology": {"type": "full"}}, "reduce", "full"),
        (65, {"topology": {"use": False}}, "reduce", "full"),
        (65, {"federate": {"aggregator": "fedmedian"}}, "reduce", "full"),
        (5, {"federate": {"aggregator": "krum"}}, "swarm", "mesh"),
        (5, {"topology": {"type": "mesh"}}, "swarm", "mesh"),
        (5, {"topology": {"type": "star"}}, "swarm", "star"),
        (5, {"topology": {"type": "custom", "custom_graph": RING}}, "swarm", "custom"),
        (5, {"topology": {"connections": 2}}, "swarm", "mesh"),
        (5, {"network": {"uplink": 30}}, "reduce", "full"),
    ],
)
def test_the_route_fits_the_size_and_the_given_keys(peers, settings, mode, overlay):
    config = auto(settings, peers=peers)

    assert route_of(config) == (mode, overlay)
    assert not any("has an effect only" in warning for warning in config_warnings(config))


@pytest.mark.parametrize(
    ("settings", "codec"),
    [
        ({"federate": {"client_num": 1000}}, BEST),
        ({"topology": {"type": "ring"}}, BEST),
        ({"privacy": {"clip_norm": 1, "noise_multiplier": 1}}, BEST),
        ({"federate": {"aggregator": "nesterov", "overlap": True}}, BEST),
        ({"federate": {"aggregator": "fedmedian"}}, "none"),
        ({"federate": {"aggregator": "krum"}}, "none"),
        ({"federate": {"aggregator": "scaffold"}}, "none"),
        ({"federate": {"clip_norm": 3}}, "none"),
    ],
)
def test_updates_have_layers_unless_a_setting_refuses_them(settings, codec):
    layout = plan_layout(auto(settings), ModelSpec((TensorSpec("w", "F32", (1 << 18, 1024)),)))

    assert layout.compression.codec == codec


def test_a_local_key_does_not_change_the_choice():
    late = {"federate": {"max_staleness": 1}}

    assert route_of(auto(late, {"network": {"uplink": 30}})) == route_of(auto(late))


@pytest.mark.parametrize(
    ("chunk", "codec", "frozen"),
    [
        ({}, BEST, "compare"),
        ({"compression": "none", "frozen": "auto"}, "none", "compare"),
        ({"compression": "int8", "frozen": "send"}, "int8", "send"),
        ({"include": ["body.*"]}, BEST, "send"),
    ],
)
def test_given_values_are_kept_in_every_copy(chunk, codec, frozen):
    config = auto({"chunk": chunk})
    written = PeerConfig.from_mapping(yaml.safe_load(config.to_yaml()))

    for each in (config, written, config.checked(), config.with_values(swarm__name="other")):
        assert (each.chunk.compression, each.chunk.frozen) == (codec, frozen)
        assert describe_choice(each) == describe_choice(config) != ""


def test_a_copy_with_other_values_chooses_again():
    assert route_of(auto().with_values(federate__client_num=100)) == ("reduce", "groups")
    assert auto(peers=2).with_values(federate__mode="swarm") == PeerConfig(
        federate=FederateSection(mode="swarm")
    )
    assert PeerConfig().with_values(federate__mode="auto") == auto(peers=2)
    assert PeerConfig(federate=FederateSection(mode="auto")).validated() == auto(peers=2)


SETTINGS = [
    *({"federate": {"aggregator": a}} for a in ("krum", "fedmedian", "nesterov", "scaffold")),
    *({"chunk": each} for each in ({"delta": True}, {"zstd_level": 1}, {"compression": "topk"})),
    *({"topology": each} for each in ({"type": "ring"}, {"type": "groups"}, {"redraw": 2})),
    {"federate": {"overlap": True}},
    {"federate": {"clip_norm": 3}},
    {"privacy": {"clip_norm": 1, "noise_multiplier": 1}},
]


def is_valid(*settings):
    try:
        auto(*settings)
    except ConfigError:
        return False
    return True


def test_it_accepts_whatever_a_mode_with_a_common_model_accepts():
    refused = [pair for pair in itertools.combinations(SETTINGS, 2) if not is_valid(*pair)]
    assert refused
    for pair in refused:
        modes = ({"federate": {"mode": mode}} for mode in ("swarm", "reduce"))
        assert not any(is_valid(*pair, mode) for mode in modes), pair


def test_a_refusal_has_the_reason_of_each_mode():
    with pytest.raises(ConfigError, match=r"no mode fits.* reduce: .*krum needs.* swarm: .*groups"):
        auto({"federate": {"aggregator": "krum"}, "topology": {"type": "groups"}})
    with pytest.raises(ConfigError, match=r"^federate\.quorum is 2"):
        auto({"federate": {"quorum": 2}})


def test_it_says_only_what_it_chose():
    assert describe_choice(auto()) == (
        f"federate.mode: auto chose reduce, with topology.type: full and chunk.compression: {BEST}."
        " So updates are lossy if links are slow."
    )
    assert "lossy" not in describe_choice(auto({"chunk": {"progressive_share": 1}}))
    given = auto({"topology": {"type": "ring"}, "chunk": {"compression": "int8"}})
    assert describe_choice(given) == "federate.mode: auto chose swarm."
    assert describe_choice(PeerConfig()) == ""


@pytest.mark.parametrize(
    ("peers", "settings", "members", "is_outgrown"),
    [
        (5, {}, 64, False),
        (5, {}, 65, True),
        (100, {}, 256, False),
        (100, {}, 257, True),
        (5, {"topology": {"type": "full"}}, 65, False),
        (5, {"federate": {"aggregator": "fedmedian"}}, 65, False),
        (5, {"federate": {"mode": "reduce"}}, 65, False),
    ],
)
def test_it_warns_if_it_would_choose_more_groups(peers, settings, members, is_outgrown):
    warning = outgrown_warning(auto(settings, peers=peers), members)

    assert (f"federate.client_num to about {members}" in warning) == is_outgrown
