import re
from pathlib import Path

import pytest

from p2pfl_torrent.cli.arguments import parse_arguments
from p2pfl_torrent.cli.demo_swarm import (
    demo_config,
    describe_setup,
    max_demo_seconds,
    read_graph,
    topology_name,
)
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.demo.recipes import RECIPES

GRAPH = Path(__file__).resolve().parent.parent.parent / "examples" / "custom_graph.yaml"


def config_of(*arguments: str) -> PeerConfig:
    return demo_config(parse_arguments(["demo", *arguments]))


def test_the_defaults_are_six_peers_in_the_mode_auto() -> None:
    config = config_of()
    assert (config.federate.client_num, config.federate.total_round_num) == (6, 8)
    assert (config.to_mapping()["federate"]["mode"], topology_name(config)) == ("auto", "full")
    for options in (["--mode", "swarm"], ["--topology", "mesh"], ["--connections", "3"]):
        assert topology_name(demo_config(parse_arguments(["demo", *options]))) == "mesh of 3"


def test_every_argument_is_in_the_configuration() -> None:
    config = config_of(
        "--peers", "9", "--rounds", "3", "--connections", "4", "--partition", "label_skew(2)",
        "--epochs", "2", "--seed", "7", "--aggregator", "scaffold",
    )  # fmt: skip
    assert (config.federate.client_num, config.federate.total_round_num) == (9, 3)
    assert (config.topology.connections, config.swarm.seed) == (4, 7)
    assert (config.task.partition, config.task.epochs) == ("label_skew(2)", 2)
    assert config.federate.aggregator == "scaffold"


def test_make_demo_runs_a_ring_with_pubsub_importance_and_a_slow_link() -> None:
    makefile = (GRAPH.parent.parent / "Makefile").read_text()
    [options] = re.findall(r"^RING := (.*)", makefile, re.MULTILINE)
    arguments = parse_arguments(["demo", *options.split()])
    assert describe_setup(demo_config(arguments), "peer-6", arguments.slow_link) == (
        "6 peers meet at a bootstrap node: topology ring, deadline 3 s, chunks ranked by snip, "
        "announcements over pubsub. peer-6 can send only 96 kbit/s."
    )


def test_an_unknown_aggregator_is_an_error() -> None:
    with pytest.raises(ConfigError, match="aggregator is 'fedavf': use one of fedavg, fedprox"):
        config_of("--aggregator", "fedavf")


def test_the_data_directory_becomes_an_absolute_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    task = config_of("--recipe", "mnist", "--data", "images", "--download").task
    assert (task.recipe, task.data_root) == ("mnist", str(tmp_path / "images"))
    assert task.download
    assert not config_of().task.download


def test_a_slow_recipe_gets_its_own_rounds_and_more_time() -> None:
    digits, mnist = config_of(), config_of("--recipe", "mnist")
    assert mnist.federate.total_round_num == RECIPES["mnist"].rounds
    longer = 2 * RECIPES["mnist"].epoch_seconds  # the baselines use half of the cores
    assert mnist.federate.train_timeout > digits.federate.train_timeout + longer
    assert mnist.bittorrent.timeout > digits.bittorrent.timeout + longer


def test_an_unknown_recipe_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        config_of("--recipe", "minst")
    assert "there is no 'minst' (did you mean mnist?)" in capsys.readouterr().err


@pytest.mark.parametrize("topology", ["star", "ring", "tree", "full"])
def test_topologies_by_name(topology: str) -> None:
    assert topology_name(config_of("--topology", topology)) == topology


def test_the_example_graph_has_five_peers() -> None:
    config = config_of("--graph", str(GRAPH))
    assert (config.topology.type, config.federate.client_num) == ("custom", 5)
    assert config.topology.custom_graph == {
        1: [2, 3, 4], 2: [1, 5], 3: [1, 4, 5], 4: [1, 3], 5: [2, 3],
    }  # fmt: skip
    assert config_of("--topology", "custom", "--graph", str(GRAPH)) == config


def test_a_graph_includes_peers_that_are_only_named_as_neighbours(tmp_path: Path) -> None:
    file = tmp_path / "graph.yaml"
    file.write_text("1: [2, 4]\n3: [1]\n")
    assert config_of("--graph", str(file)).federate.client_num == 4


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("1: two", "must hold lines such as '1: \\[2, 3\\]'"),
        ("[", "not valid YAML near line 1"),
        ("{}", "has 0 peers: a demo takes 2 to 500"),
        ("1: [900]", "has 900 peers: a demo takes 2 to 500"),
        ("1: [2, 0]", "names member 0"),
        ("1: [1, 2]", "its own neighbour"),
    ],
)
def test_an_invalid_graph_is_an_error(text: str, error: str, tmp_path: Path) -> None:
    file = tmp_path / "graph.yaml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=error):
        config_of("--graph", str(file))


def test_peers_and_graph_must_agree() -> None:
    assert config_of("--graph", str(GRAPH), "--peers", "5").federate.client_num == 5
    with pytest.raises(ConfigError, match=r"--peers says 6, but .* has 5 peers"):
        config_of("--graph", str(GRAPH), "--peers", "6")


@pytest.mark.parametrize("wrap", ["{}", "custom_graph: {}", "topology: {{custom_graph: {}}}"])
def test_a_graph_may_stand_in_the_sections_of_a_configuration(wrap: str, tmp_path: Path) -> None:
    file = tmp_path / "graph.yaml"
    file.write_text(wrap.format("{1: [2], 2: [1]}"))
    assert read_graph(file) == {1: [2], 2: [1]}


def test_the_time_limit_covers_all_configured_timeouts() -> None:
    arguments = parse_arguments(["demo", "--rounds", "4"])
    config = demo_config(arguments)
    federate, torrent = config.federate, config.bittorrent
    a_round = federate.train_timeout + 2 * torrent.timeout
    assert max_demo_seconds(arguments, config) >= federate.join_timeout + 4 * a_round
    assert max_demo_seconds(parse_arguments(["demo", "--timeout", "3"]), config) == 3


@pytest.mark.parametrize(("mode", "topology"), [("reduce", "full"), ("neighbour", "mesh of 3")])
def test_a_mode_gets_its_usual_topology(mode: str, topology: str) -> None:
    config = config_of("--mode", mode)
    assert (config.federate.mode, topology_name(config)) == (mode, topology)
