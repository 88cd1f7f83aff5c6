"""Keys that get their value from other settings, unless the user has given one."""

import pytest
import yaml

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.config.config_schema import FederateSection
from p2pfl_torrent.config.peer_config import config_warnings


def nesterov(**keys):
    return PeerConfig.from_mapping({"federate": {"aggregator": "nesterov", **keys}})


def step_of(config):
    return config.federate.server_lr, config.federate.server_beta1


def copies(config):
    return (
        config,
        config.checked(),
        config.with_values(swarm__name="other"),
        PeerConfig.from_mapping(yaml.safe_load(config.to_yaml())),
    )


def test_nesterov_has_its_own_defaults_however_it_is_chosen():
    for config in (
        nesterov(),
        PeerConfig.from_mapping({}).with_values(federate__aggregator="nesterov"),
        PeerConfig(federate=FederateSection(aggregator="nesterov")).checked(),
    ):
        assert {step_of(each) for each in copies(config)} == {(1.0, 0.5)}
        assert not list(config_warnings(config))


def test_a_given_value_is_kept_even_if_it_is_the_default_of_other_optimizers():
    assert {step_of(each) for each in copies(nesterov(server_beta1=0.9))} == {(1.0, 0.9)}


def test_another_aggregator_gets_its_defaults_back():
    assert nesterov().with_values(federate__aggregator="fedavg") == PeerConfig()


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"server_beta2": 0.5}, "federate.server_beta2 is set, but has an effect only with"),
        ({"server_tau": 0.5}, "federate.server_tau is set, but has an effect only with"),
        ({"server_lr": 0.01}, "nesterov makes small steps"),
    ],
)
def test_nesterov_warns_of_values_that_are_meant_for_other_optimizers(keys, text):
    (warning,) = config_warnings(nesterov(**keys))

    assert text in warning


def test_the_origin_of_values_is_no_key():
    with pytest.raises(ConfigError, match="_origin is not a key"):
        PeerConfig.from_mapping({"_origin": {}})
