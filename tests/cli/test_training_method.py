"""How the built-in task trains for each aggregator, and what it tells the user about that."""

import pytest

from p2pfl_torrent.cli.training_method import choose_training_method
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.demo.recipes import RECIPES


def config(aggregator: str, **values: object) -> PeerConfig:
    settings = {"federate__client_num": 5, "federate__aggregator": aggregator, **values}
    return PeerConfig().with_values(**settings)


@pytest.mark.parametrize("aggregator", ["fedavg", "fedmedian", "trimmed_mean", "multi_krum"])
def test_most_aggregators_do_not_change_training(aggregator: str) -> None:
    method = choose_training_method(config(aggregator))
    assert (method.has_controls, method.proximal, method.notes) == (False, 0.0, ())


@pytest.mark.parametrize(
    ("aggregator", "values"),
    [("krum", {}), ("fedadam", {}), ("fedavg", {"chunk__compression": "topk"})],
)
def test_settings_that_can_cost_accuracy_give_a_warning(
    aggregator: str, values: dict[str, object]
) -> None:
    [note] = choose_training_method(config(aggregator, **values)).notes
    assert "can fall behind plain averaging" in note


def test_scaffold_trains_with_control_variates_and_without_momentum() -> None:
    method = choose_training_method(config("scaffold"))
    assert (method.has_controls, method.proximal) == (True, 0.0)
    [note] = method.notes
    momentum = RECIPES["digits"].momentum
    assert note == (
        "Training by scaffold: control variates correct the gradients, and the recipe's momentum "
        f"of {momentum} is not used."
    )


@pytest.mark.parametrize(
    ("values", "mu", "expected"),
    [
        ({}, 0.01, "mu 0.01, towards the weights at the round's start."),
        ({"task__proximal": 0.5}, 0.5, "mu 0.5"),
        ({"task__proximal": 0.0}, 0.0, "without a proximal term, as task.proximal is 0"),
        ({"federate__overlap": True}, 0.01, "at the start of each round's training"),
    ],
    ids=["usual", "chosen", "none", "overlap"],
)
def test_fedprox_trains_with_the_proximal_term(
    values: dict[str, object], mu: float, expected: str
) -> None:
    method = choose_training_method(config("fedprox", **values))
    assert (method.has_controls, method.proximal) == (False, mu)
    [note] = method.notes
    assert expected in note


def test_a_negative_proximal_term_is_an_error() -> None:
    with pytest.raises(ConfigError, match=r"task\.proximal"):
        config("fedprox", task__proximal=-0.1)
