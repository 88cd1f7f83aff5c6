"""Which settings the corrections for unlike data work with, and how ``auto`` yields to others."""

import pytest

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.config.open_keys import NORM_KEY
from p2pfl_torrent.config.stages import DRIFT_KEY, is_in_force, yielded_corrections
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.config.term_differences import explain_differences
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

BOTH = {DRIFT_KEY: "on", NORM_KEY: "restate"}
MODEL = ModelSpec((TensorSpec("weight", "F32", (64, 64)),))


def configured(settings):
    return PeerConfig.from_mapping({"federate.mode": "auto", "federate.client_num": 5, **settings})


def terms_of(settings):
    config = configured(settings)
    return swarm_terms(config, MODEL)


@pytest.mark.parametrize(
    ("key", "value", "prevented"),
    [
        ("federate.aggregator", "nesterov", []),
        ("topology.type", "groups", []),
        ("bittorrent.timeout", 60, []),
        ("federate.overlap", True, BOTH),
        ("federate.sample", 0.5, BOTH),
        ("federate.mode", "neighbour", BOTH),
        ("federate.aggregator", "scaffold", BOTH),
        ("federate.aggregator", "fedprox", [NORM_KEY]),
        ("federate.aggregator", "fedmedian", [DRIFT_KEY]),
        ("federate.aggregator", "krum", [DRIFT_KEY]),
        ("federate.clip_norm", 3, [DRIFT_KEY]),
        ("federate.importance_weighting", True, [DRIFT_KEY]),
        ("privacy.clip_norm", 1, [DRIFT_KEY]),
        ("chunk.compression", "topk", [DRIFT_KEY]),
        ("chunk.compression", "fp16", [DRIFT_KEY]),
        ("bittorrent.fill", "recycle", [DRIFT_KEY]),
    ],
)
def test_auto_yields_with_one_warning_where_an_explicit_choice_is_refused(key, value, prevented):
    settings = {key: value, **dict.fromkeys(BOTH, "auto")}
    config = configured(settings)

    assert [each for each in BOTH if not is_in_force(config, each)] == list(prevented)
    warns = DRIFT_KEY in prevented  # for BatchNorm, `auto` is the default
    assert [key in warning for warning in yielded_corrections(config)] == [True] * warns
    assert (terms_of(settings) == terms_of({key: value})) == (DRIFT_KEY in prevented)
    for correction in prevented:
        with pytest.raises(ConfigError, match=f"(?=.*{key})(?=.*{correction}).* needs "):
            configured({key: value, correction: BOTH[correction]})


@pytest.mark.parametrize(("given", "meant"), [(True, "on"), ("true", "on"), (False, "off")])
def test_a_boolean_switches_the_correction_of_drift(given, meant):
    assert configured({DRIFT_KEY: given}).federate.drift_correction == meant


def test_a_site_that_lacks_the_setting_learns_its_name():
    difference = explain_differences(terms_of({}), terms_of({DRIFT_KEY: "auto"}))
    assert difference == "federate.drift_correction is off here and on there"
