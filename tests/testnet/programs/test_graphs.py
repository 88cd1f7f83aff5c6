"""A seed and a peer's number fix its neighbours, and changes to a custom graph are named."""

import json
from pathlib import Path

import pytest
import yaml

from p2pfl_torrent import PeerConfig, cli
from p2pfl_torrent.config import OVERRIDES_VARIABLE
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.setup.rehearsal_keys import RehearsalKeys
from testnet.arguments import parse
from testnet.entry import main
from testnet.runs import run_directory
from testnet.sweeps.earlier_runs import describe_other_graphs
from testnet.sweeps.trials import plan_sweep
from tests.testnet.machines import a_machine
from tests.testnet.programs.test_workload import rendered, second_copy

TRIANGLES = "topology: {type: custom, custom_graph: {1: [2, 3], 2: [1, 3], 3: [1, 2], 4: [5, 6]}}"

# Copy k sets value k of its model to 1, so the merged model shows whose updates it has averaged.
SHOWS_ITS_NEIGHBOURS = """\
import torch, p2pfl_torrent
model = torch.nn.Linear(3, 1, bias=False)
config = {
    "federate.mode": "neighbour", "topology.type": "custom", "topology.custom_graph": {1: [2, 3]}
}
with p2pfl_torrent.join(model, config=config, rounds=1) as peer:
    for _ in peer.rounds():
        model.weight.data.zero_()[0, peer.config.task.part - 1] = 1
        peer.exchange(num_samples=1)
print("averaged", [k for k, value in enumerate(model.weight[0].tolist(), 1) if value])
"""


@pytest.fixture
def _elsewhere(monkeypatch):
    monkeypatch.setattr("testnet.machine.inspect_machine", a_machine)


@pytest.mark.slow
def test_copies_have_the_keys_and_the_places_of_their_numbers():
    Path("mine.py").write_text(SHOWS_ITS_NEIGHBOURS)
    assert main(["up", "two.toml", "mine.py", "--peers", "3"]) == 0
    run = run_directory.find("two")
    keys = RehearsalKeys.load()
    for number, averaged in {1: [1, 2, 3], 2: [1, 2], 3: [1, 3]}.items():
        assert f"averaged {averaged}" in run.log(f"peer-{number}").read_text()
        assert identity_of(run.state(f"peer-{number}")) == keys.peer_id(number)


def test_only_a_program_with_a_custom_graph_gets_the_list_of_members(monkeypatch):
    overrides = second_copy("two.toml mine.py")["overrides"]
    Path("overrides.yaml").write_text(yaml.safe_dump(overrides))
    monkeypatch.setenv(OVERRIDES_VARIABLE, "overrides.yaml")
    custom = PeerConfig.from_mapping({"topology": {"type": "Custom", "custom_graph": {1: [2]}}})
    assert custom.topology.members == [custom.swarm.sites[f"peer-{k}"] for k in (1, 2)]
    assert (
        custom.with_values(topology__type="ring", topology__custom_graph={}).topology.members == []
    )
    assert RehearsalKeys.load().peer_id(1) not in custom.topology.members  # the files are passed on


def test_a_rendered_recipe_numbers_its_custom_graph():
    Path("a.yaml").write_text(TRIANGLES)
    rendered("two.toml a.yaml --peers 6")
    config = PeerConfig.load("../out/swarm.yaml")
    assert config.topology.members == [config.swarm.sites[f"peer-{k}"] for k in range(1, 7)]


@pytest.mark.usefixtures("_elsewhere")
def test_the_plan_names_added_and_mutual_links(capsys):
    Path("a.yaml").write_text(TRIANGLES)
    assert main(["plan", "two.toml", "mine.py", "a.yaml", "--peers", "6"]) == 0
    shown = capsys.readouterr().out
    assert "only one of its members lists it: 4-5 and 4-6." in shown
    assert "- topology.custom_graph is not connected, so the peers add a link: " in shown


@pytest.mark.usefixtures("_elsewhere")
def test_the_plan_says_if_a_site_gets_another_number_in_the_graph(capsys):
    assert cli.main(["init", "--site", "north", "--site", "south", "--yes"]) == 0
    sites = PeerConfig.load("swarm.yaml").swarm.sites
    graph = {
        "type": "custom",
        "custom_graph": {1: [2]},
        "members": [sites["south"], sites["north"]],
    }
    Path("a.yaml").write_text(yaml.safe_dump({"topology": graph}))
    files = ["swarm.yaml", "a.yaml", "site-north.yaml", "site-south.yaml"]
    assert main(["plan", "two.toml", "mine.py", *files]) == 0
    assert "north is number 2 in topology.members, but here it is peer-1" in capsys.readouterr().out


@pytest.mark.usefixtures("_elsewhere")
def test_a_sweep_names_finished_runs_with_other_keys():
    _, trials = plan_sweep(parse(["sweep", "two.toml", "mine.py", "--seeds", "3"]))
    keys = RehearsalKeys.load()

    def finish(trial, peer_ids):
        trial.run.path.mkdir(parents=True)
        peers = [{"peer_id": each} for each in peer_ids]
        trial.run.summary.write_text(json.dumps({"problem": "", "by_peer": peers}))

    finish(trials[0], [keys.peer_id(1), ""])  # a fault has killed the second before it joined
    assert describe_other_graphs(trials) == ""
    finish(trials[1], [identity_of(Path(name)) for name in "ab"])
    assert describe_other_graphs(trials).startswith("Run 2 had other graphs")
