"""A time-out is a deadline only if the user has written it, also in every copy."""

import json

import pytest
import yaml

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.config.term_differences import explain_differences
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

SPEC = ModelSpec((TensorSpec("w", "F32", (64, 64)),))
COPIES = [
    lambda config: config.with_values(swarm__name="other"),
    lambda config: PeerConfig.from_mapping(json.loads(json.dumps(config.to_mapping()))),
    lambda config: PeerConfig.from_mapping(yaml.safe_load(config.to_yaml())),
]


def terms(config):
    return swarm_terms(config, SPEC)


@pytest.mark.parametrize("copy", COPIES)
@pytest.mark.parametrize("mode", ["swarm", "auto"])
@pytest.mark.parametrize("keys", [{}, {"bittorrent.timeout": 600}, {"federate.train_timeout": 9}])
def test_a_copy_has_the_same_deadlines(copy, mode, keys):
    config = PeerConfig.from_mapping({"federate.mode": mode, **keys})
    assert terms(config).rounds.has_deadline == bool(keys)
    assert terms(copy(config)).rounds == terms(config).rounds


def test_a_mapping_has_the_default_number_and_can_be_changed():
    mapping = PeerConfig().to_mapping()
    assert mapping["bittorrent"]["timeout"] == 600
    mapping["bittorrent"]["timeout"] = 30
    assert PeerConfig.from_mapping(mapping).bittorrent.timeout == 30


def test_peers_compare_what_is_written_as_part_of_the_schedule():
    unset, written = (
        terms(PeerConfig().checked()),
        terms(PeerConfig().with_values(bittorrent__timeout=600)),
    )
    assert unset.is_compatible(written)
    assert explain_differences(unset, written) == "bittorrent.timeout is unset here and 600.0 there"
