"""Common mistakes, as a table: each gives one sentence that says what to do.

Those that need another peer (a different model or genesis, a taken port, an unreachable bootstrap
peer, a state directory in use) are in ``test_mistakes.py``, with real processes.
"""

import io
import sys
from pathlib import Path

import pytest

from p2pfl_torrent.cli import main
from testnet.entry import main as fleets

JOIN = "join swarm.yaml --part 1/2"
FLEET = Path(__file__).resolve().parent.parent.parent / "testnet" / "fleets" / "docker-4.toml"

MISTAKES = [
    # arguments, text of swarm.yaml, expected sentence (only its start if it ends with ...)
    ("jion swarm.yaml", "", "there is no command 'jion' (did you mean join?); ..."),
    (f"{JOIN} --bootstraps x", "", "there is no option --bootstraps (did you mean --bootstrap?); "
     "..."),
    ("join swarm.yml", "", "swarm.yml does not exist: did you mean swarm.yaml?"),
    ("join mine.yaml", "", "mine.yaml does not exist: give the path of a YAML file, or let "
     "`p2pfl-torrent init` write one."),
    ("join swarm.yaml", "", "Choose the part of the data that this peer trains on: --part K/2 with "
     "K from 1 to 2, or task.part in the configuration."),
    ("init", "", "swarm.yaml already exists and was not changed: give another name, as in "
     "`p2pfl-torrent init other.yaml`."),
    (JOIN, "\n", "swarm.yaml is empty: was it saved or copied completely?"),
    (JOIN, "topologie: {type: mesh}", "swarm.yaml: topologie is not a key; did you mean topology?"),
    (JOIN, "client_num: 2", "swarm.yaml: client_num is not a key; did you mean "
     "peers?"),
    (JOIN, "federate: {client_num: two}", "swarm.yaml: federate.client_num must be a whole number, "
     "not 'two'."),
    (JOIN, "federate: {total_round_num: 0}", "swarm.yaml: federate.total_round_num is 0: it must "
     "be from 1 to 2,147,483,648. For a run without a last round, write unlimited."),
    (JOIN, "topology: {type: mash}", "swarm.yaml: topology.type may not be 'mash': use star or "
     "ring or mesh or tree or full or groups or custom, or register it first "
     "(register_topology). If a file of yours does that, add --import FILE."),
    (JOIN, "topology: {type: custom}", "swarm.yaml: topology.custom_graph is empty: for a custom "
     "topology list each member's neighbours, such as 1: [2, 3]."),
    (JOIN, "federate: {client_num: 2", "swarm.yaml: not valid YAML near line 1: it ends before a "
     "bracket or a quote is closed."),
    (JOIN, "federate:\n\tclient_num: 2", "swarm.yaml: not valid YAML near line 2: there is a tab: "
     "indent with spaces."),
    (JOIN, "federate: {aggregator: krum}", "swarm.yaml: federate.aggregator is krum, which needs "
     "federate.client_num of at least 3, not 2..."),
    (JOIN, "task: {recipe: digit}", "task.recipe 'digit' is not known: did you mean digits?"),
    (JOIN, "task: {recipe: mnist}", "No folder of data files: name it with --data DIR..."),
    (JOIN, "task: {partition: dirichlet}", "Partition 'dirichlet' needs one number: write "
     "dirichlet(0.5)."),
    (JOIN, "task: {device: cuda}", "task.device is cuda, but torch finds no GPU here: set it to "
     "auto or cpu, or install a CUDA build of torch."),
    (JOIN, "network: {listen: ['localhost:4001']}", "swarm.yaml: network.listen: 'localhost:4001' "
     "is not of the form /ip4/0.0.0.0/tcp/4001."),
    (JOIN, "network: {listen: [/ip4/192.0.2.77/tcp/4001]}", "Cannot listen on 192.0.2.77 port 4001 "
     "(Cannot assign requested address): choose an address of this machine (network.listen or "
     "--listen)."),
    (JOIN, "network: {bootstrap: [ADDRESS]}", "swarm.yaml: network.bootstrap: 'ADDRESS' is not of "
     "the form /ip4/192.0.2.1/tcp/4001/p2p/12D3KooW..., as that peer printed it."),
    (f"{JOIN} --state /sys/state", "", "The state directory /sys/state cannot be created ..."),
    (f"{JOIN} --run-dir /sys/run", "", "The run directory /sys/run cannot be written: ..."),
    (f"{JOIN} --json no/where.json", "", "no/where.json cannot be written: its directory does not "
     "exist."),
    (f"{JOIN} --json .", "", ". cannot be written: it is a directory."),
    ("watch run", "", "No run found at run: give the run directory of a peer, a demo or a fleet, "
     "or a fleet's name."),
    (f"testnet up {FLEET}", "", "No Docker engine answers at unix:///nowhere/docker.sock ([Errno "
     "2] No such file or directory): start one, or let this user reach it, or take another back "
     "end, such as `--backend netns`."),
]  # fmt: skip


@pytest.mark.parametrize(("typed", "config", "sentence"), MISTAKES)
def test_a_mistake_gives_one_sentence(
    typed: str,
    config: str,
    sentence: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_TORRENT_DATA", raising=False)
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere/docker.sock")
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    config = config or "{}"
    (tmp_path / "swarm.yaml").write_text(config)
    program, *words = typed.split()
    code = fleets(words) if program == "testnet" else main([program, *words])
    output = capsys.readouterr()
    [line] = output.err.splitlines()
    _, _, message = line.partition(": ")
    assert message == sentence or (sentence.endswith("...") and message.startswith(sentence[:-3]))
    assert message[-1] in ".?"
    assert code == (2 if "tells more" in message else 1)
    assert output.out == ""
    assert (tmp_path / "swarm.yaml").read_text() == config
    assert len(list(tmp_path.iterdir())) == 1
