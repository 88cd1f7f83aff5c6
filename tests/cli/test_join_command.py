"""`join` and `bootstrap` as processes, as a user starts them in several terminals."""

import json
import re
import signal
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.training_task import load_tasks
from p2pfl_torrent.config import PeerConfig
from tests.forked import Program

ROOT = Path(__file__).resolve().parent.parent.parent
EXAMPLE = str(ROOT / "examples" / "swarm.yaml")


def running(*arguments: str) -> Program:
    return Program("p2pfl_torrent", *arguments)


def first_line(process: Program) -> str:
    return process.stdout.readline().rstrip("\n")


@pytest.mark.thorough
def test_two_members_meet_at_a_bootstrap_node(tmp_path: Path) -> None:
    with running("bootstrap") as bootstrap:
        entry = ["--bootstrap", first_line(bootstrap), "--rounds", "2"]
        results = [tmp_path / "1.json", tmp_path / "2.json"]
        with (
            running("join", EXAMPLE, *entry, "--part", "1/2", "--json", str(results[0])) as one,
            running("join", EXAMPLE, *entry, "--part", "2/2", "--json", str(results[1])) as two,
        ):
            outputs = [process.communicate() for process in (one, two)]
    assert (one.returncode, two.returncode) == (0, 0), outputs
    reports = [json.loads(result.read_text()) for result in results]
    for (out, errors), result in zip(outputs, reports, strict=True):
        assert errors == ""
        assert result["addrs"][0] in out
        assert "/secret/" not in out
        assert result["peer_id"] in result["addrs"][0]
        assert [each["round"] for each in result["rounds"]] == [1, 2]
        assert re.search(r"round 2 finished: .*  2 of 2 sites  .*model \w{8}$", out, re.MULTILINE)
    ends = {result["rounds"][-1]["model_hash"] for result in reports}
    assert len(ends) == 1
    assert reports[0]["rounds"][-1]["accuracy_after"] > 0.8


@pytest.mark.thorough
def test_waiting_in_vain_for_members_is_an_error(tmp_path: Path) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text("federate: {client_num: 2, join_timeout: 1}")
    with running("join", str(file), "--part", "1/2", "--json", "-") as peer:
        out, errors = peer.communicate()
    assert (peer.returncode, out) == (1, "")
    [*view, sentence] = errors.splitlines()
    assert sentence.startswith("p2pfl-torrent: Only 1 of 2 members came within 1 s")
    assert not any("Traceback" in line for line in view)


@pytest.mark.thorough
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_waiting_member_can_be_interrupted(number: int, tmp_path: Path) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text("federate: {client_num: 2, join_timeout: 100}")
    with running("join", str(file), "--part", "1/2", "--state", str(tmp_path / "state")) as peer:
        assert "/p2p/" in first_line(peer)  # printed before the other member joins
        assert "joined swarm" in first_line(peer)
        peer.send_signal(number)
        _, errors = peer.communicate()
    assert errors == ""
    assert peer.returncode == 130


@pytest.mark.thorough
def test_three_members_train_by_scaffold(tmp_path: Path) -> None:
    """The swarm's control variate is the weighted mean of the members' own."""
    file = tmp_path / "swarm.yaml"
    file.write_text(
        "swarm: {name: corrected}\n"
        "federate: {client_num: 3, aggregator: scaffold, join_timeout: 200, train_timeout: 200}\n"
        "bittorrent: {timeout: 100}\n"
        "task: {epochs: 1}\n"
    )
    states = [tmp_path / f"state-{part}" for part in (1, 2, 3)]
    with ExitStack() as stack:
        bootstrap = first_line(stack.enter_context(running("bootstrap")))
        peers = []
        for part, state in enumerate(states, 1):
            where = ["--bootstrap", bootstrap, "--state", str(state), "--part", f"{part}/3"]
            result = ["--rounds", "2", "--json", str(tmp_path / f"{part}.json")]
            peers.append(stack.enter_context(running("join", str(file), *where, *result)))
        outputs = [peer.communicate() for peer in peers]
    assert [peer.returncode for peer in peers] == [0, 0, 0], outputs
    for out, errors in outputs:
        assert out.startswith("Training by scaffold: control variates correct the gradients, and")
        assert errors == ""
    reports = [json.loads((tmp_path / f"{part}.json").read_text())["rounds"] for part in (1, 2, 3)]
    assert len({rounds[-1]["model_hash"] for rounds in reports}) == 1
    samples = [len(task.train) for task in load_tasks(PeerConfig.load(file), 3, [1, 2, 3])]
    for round in (1, 2):
        kept = f"checkpoints/round-{round}.safetensors"
        merged = load_file(states[0] / kept)
        own = [load_file(state / "controls" / kept) for state in states]
        names = [name for name in merged if name.endswith(":c")]
        assert 2 * len(names) == len(merged)
        assert names == sorted(own[0])
        for name in names:
            mean = np.average([np.float64(c[name]) for c in own], axis=0, weights=samples)
            np.testing.assert_allclose(merged[name], mean, rtol=1e-4, atol=1e-6)
            assert np.abs(merged[name]).max() > 0
        assert any(not np.array_equal(own[0][name], own[1][name]) for name in names)


@pytest.mark.parametrize("method", ["snip", "fisher"])
def test_join_collects_the_gradients_that_an_importance_method_needs(
    tmp_path: Path, method: str
) -> None:
    """With ``bittorrent.enable`` off, so that one peer is enough."""
    config = tmp_path / "swarm.yaml"
    config.write_text(
        "bittorrent: {enable: false}\n"
        f"chunk: {{importance_config: {{snip: {{use_cached: false}}}}, "
        f"importance_method: {method}}}\n"
        "task: {epochs: 1}\n"
    )
    result = tmp_path / "result.json"
    arguments = ["join", str(config), "--part", "1/4", "--rounds", "1", "--json", str(result)]
    assert main(arguments) == 0
    assert [each["closed_by"] for each in json.loads(result.read_text())["rounds"]] == ["solo"]
