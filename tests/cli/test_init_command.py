"""`init` writes files that `join` can read, and overwrites none."""

import io
import json
import re
import runpy
import shlex
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.training_task import choose_part
from p2pfl_torrent.config import annotated_yaml, combine_sources, config_warnings, list_keys
from p2pfl_torrent.config.open_keys import NORM_KEY, ROUNDS, is_auto, is_given
from p2pfl_torrent.config.stages import DRIFT_KEY, is_in_force, unread_keys, yielded_corrections
from p2pfl_torrent.core.model.aggregators import FEDAVG
from p2pfl_torrent.integrations.exchange_schedule import _close_abandoned
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.peer_identity import identity_of


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.StringIO())  # no terminal
    return tmp_path


class Keyboard(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_without_a_terminal_no_question_is_asked(capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--name", "7", "--peers", "3", "--rounds", "4", "--topology", "ring"]
    assert main(["init", *options, "--listen", "/ip4/0.0.0.0/tcp/4001"]) == 0
    config = PeerConfig.load("swarm.yaml")
    assert (config.swarm.name, config.federate.client_num) == ("7", 3)
    assert (config.federate.total_round_num, config.topology.type) == (4, "ring")
    assert config.network.listen == ["/ip4/0.0.0.0/tcp/4001"]
    out = capsys.readouterr().out
    assert "p2pfl-torrent join swarm.yaml --part 1/3" in out


def test_an_existing_file_is_not_changed(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "swarm.yaml").write_text("mine")
    assert main(["init", "--yes"]) == 1
    assert capsys.readouterr().err == (
        "p2pfl-torrent: swarm.yaml already exists and was not changed: give another name, as in "
        "`p2pfl-torrent init other.yaml`.\n"
    )
    assert (folder / "swarm.yaml").read_text() == "mine"


def test_answers_at_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # --peers is given; two invalid answers are asked for again; the last two are empty.
    monkeypatch.setattr(sys, "stdin", Keyboard("trees\nmany\n6\nmash\nring\n\n\n"))
    assert main(["init", "garden.yaml", "--peers", "4", "--mode", "swarm"]) == 0
    config = PeerConfig.load("garden.yaml")
    assert (config.swarm.name, config.federate.client_num) == ("trees", 4)
    assert (config.federate.total_round_num, config.topology.type) == (6, "ring")
    assert config.task.recipe == "digits"
    asked = capsys.readouterr().err
    assert "How many peers" not in asked
    assert "federate.total_round_num must be a whole number, not 'many'." in asked
    assert asked.count("How are they connected") == 2


@pytest.mark.parametrize(
    ("options", "mode", "topology"),
    [
        ("--peers 12", "reduce", "full"),
        ("--peers 5 --mode swarm", "swarm", "mesh"),
        ("--peers 200 --mode reduce", "reduce", "groups"),
        ("--peers 8 --uplink 1000", "reduce", "full"),
        ("--peers 8 --uplink 20", "reduce", "full"),
        ("--sites 8 --uplink 2.5", "reduce", "full"),
        ("--peers 200 --uplink 20", "reduce", "groups"),
        ("--peers 8 --uplink 20 --topology ring", "swarm", "ring"),
        ("--peers 3 --mode reduce", "reduce", "full"),
    ],
)
def test_the_mode_is_chosen_for_the_peers_and_their_links(options, mode, topology) -> None:
    assert main(["init", *options.split()]) == 0
    config = PeerConfig.load("swarm.yaml")
    assert (config.federate.mode, config.topology.type) == (mode, topology)


@pytest.mark.parametrize(
    "options", ["", "--all", "--peers 200", "--mode swarm", "--sites 3", "--sites 3 --secure-sums"]
)
def test_new_files_have_the_recommended_settings(options) -> None:
    assert main(["init", *options.split()]) == 0
    config = PeerConfig.load("swarm.yaml")
    assert (is_given(config, ROUNDS), config.federate.aggregator) == (False, "fedavg")
    assert (config.federate.drift_correction, config.chunk.norm_policy) == ("off", "auto")
    assert not list(yielded_corrections(config))
    assert not list(unread_keys(config, FEDAVG))
    assert is_auto(config) == ("--mode" not in options)


@pytest.mark.parametrize("options", ["", "--site a --site b", "--sites 3 --secure-sums"])
def test_commented_keys_show_the_values_in_force(options) -> None:
    assert main(["init", *options.split()]) == 0
    text, count = re.subn(r"(?m)^  # (\w+: \S+)$", r"  \1", Path("swarm.yaml").read_text())
    Path("uncommented.yaml").write_text(text)
    assert count > 3
    assert PeerConfig.load("uncommented.yaml") == PeerConfig.load("swarm.yaml")


@pytest.mark.parametrize("mode", ["neighbour", "fragment"])
def test_a_run_without_a_common_model_has_no_corrections(mode) -> None:
    assert main(["init", "--mode", mode]) == 0
    config = PeerConfig.load("swarm.yaml")
    assert not any(is_in_force(config, key) for key in (DRIFT_KEY, NORM_KEY))
    assert not list(yielded_corrections(config))


@pytest.mark.parametrize("options", ["", "--sites 2", "--sites 3 --secure-sums"])
def test_the_correction_of_drift_is_a_choice(options, capsys, monkeypatch) -> None:
    assert main(["init", *options.split()]) == 0
    assert "very different classes" in capsys.readouterr().out
    assert "very different classes" in Path("swarm.yaml").read_text()

    Path("chosen").mkdir()
    monkeypatch.chdir("chosen")
    assert main(["init", "--drift-correction", *options.split()]) == 0
    assert "mean gradients" in capsys.readouterr().out
    assert PeerConfig.load("swarm.yaml").federate.drift_correction == "auto"


def test_the_correction_of_drift_is_refused_without_a_common_model(capsys) -> None:
    assert main(["init", "--drift-correction", "--mode", "neighbour"]) != 0
    assert "does not work with federate.mode: neighbour" in capsys.readouterr().err
    assert not Path("swarm.yaml").exists()


@pytest.mark.parametrize("line", ["\nchunk:\n", "  norm_policy: auto\n"])
def test_a_script_can_add_its_own_norm_policy_to_a_file_with_auto(line) -> None:
    assert main(["init"]) == 0
    file = Path("swarm.yaml")
    written_before = file.read_text().replace("\nchunk:\n", "\nchunk:\n  norm_policy: auto\n")
    file.write_text(written_before.replace(line, f"{line}  norm_policy: local\n"))
    assert PeerConfig.load(file).chunk.norm_policy == "local"


def test_topology_and_uplink_are_not_asked_for_if_the_mode_is_auto(monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "stdin", Keyboard("\n12\n"))
    assert main(["init"]) == 0
    config = PeerConfig.load("swarm.yaml")
    assert (config.federate.mode, config.federate.client_num) == ("reduce", 12)
    asked = capsys.readouterr().err
    assert "federate.mode: auto chose reduce" in asked
    assert "How are they connected" not in asked
    assert "Mbit/s" not in asked


@pytest.mark.parametrize("options", ["--peers 3", "--sites 3", "--mode reduce"])
def test_a_given_uplink_is_written(options: str) -> None:
    assert main(["init", *options.split(), "--uplink", "7.5"]) == 0
    assert PeerConfig.load("swarm.yaml").network.uplink == 7.5


def test_the_next_steps_cover_a_local_network(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", "--peers", "20"]) == 0
    assert "give every peer --lan" in capsys.readouterr().out


def test_secure_sums_for_five_sites_need_three_more_keys(folder: Path) -> None:
    assert main(["init", "--sites", "5", "--yes"]) == 0
    members = [identity_of(folder / f"state-{site}") for site in range(1, 6)]
    (folder / "more.yaml").write_text(
        f"federate: {{secure_sums: true}}\nsecurity: {{admission: allowlist, allow: {members}}}"
    )
    config = PeerConfig.load("swarm.yaml", "more.yaml", "site-1.yaml")
    assert (config.federate.mode, config.chunk.compression) == ("reduce", "none")
    assert not list(config_warnings(config))


def test_every_commented_key_is_valid_without_its_comment_sign() -> None:
    every = [row.path for row in list_keys()]
    names = "|".join({path.rpartition(".")[2] for path in every})
    text = annotated_yaml(PeerConfig().checked(), (), every)
    used, count = re.subn(rf"^( *)# ({names}): ", r"\1\2: ", text, flags=re.MULTILINE)
    assert count == len(every)
    Path("all.yaml").write_text(text)
    Path("used.yaml").write_text(used)
    assert PeerConfig.load("all.yaml") == PeerConfig.load("used.yaml") == PeerConfig()
    assert max(map(len, text.splitlines())) <= 110


def test_files_for_several_sites(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", "ward.yaml", "--sites", "5", "--authority", "keys", "--yes"]) == 0
    assert "python train.py ward.yaml site-1.yaml" in capsys.readouterr().out
    configs = [PeerConfig.load("ward.yaml", f"site-{site}.yaml") for site in range(1, 6)]
    for site, config in enumerate(configs, 1):
        assert (config.federate.client_num, config.federate.min_members) == (5, 3)
        assert config.network.listen == [f"/ip4/127.0.0.1/tcp/{4000 + site}"]
        assert config.security.authorities == [identity_of(Path("keys"))]
        assert config.security.invitation == str(Path(f"invitation-{site}.txt").absolute())
        assert Path(config.storage.state_dir).name == f"state-{site}"
        assert choose_part(None, config) == (site, 5)


def test_files_for_sites_with_a_given_address() -> None:
    address = "/ip4/0.0.0.0/tcp/4001"
    assert main(["init", "--sites", "2", "--listen", address, "--yes"]) == 0
    for site in (1, 2):
        config = PeerConfig.load("swarm.yaml", f"site-{site}.yaml")
        assert config.network.listen == [address]
        assert config.security.admission == "secret"


def test_files_for_sites_overwrite_none(capsys: pytest.CaptureFixture[str]) -> None:
    Path("site-2.yaml").write_text("mine")
    assert main(["init", "--sites", "2", "--yes"]) == 1
    assert "site-2.yaml already exists" in capsys.readouterr().err
    assert not Path("swarm.yaml").exists()
    assert main(["init", "-", "--sites", "2", "--yes"]) == 1
    assert "--sites writes several files" in capsys.readouterr().err


def test_printed_commands_name_files_that_exist(capsys: pytest.CaptureFixture[str]) -> None:
    Path("my conf").mkdir()
    assert main(["init", "my conf/swarm.yaml", "--sites", "3", "--yes"]) == 0
    commands = [line for line in capsys.readouterr().out.splitlines() if line.startswith("  p")]
    words = [word for line in commands for word in shlex.split(line, comments=True)]
    files = [word for word in words if word.endswith((".yaml", ".py"))]
    assert len(files) == 5
    assert all(Path(file).exists() for file in files)


def test_sites_do_not_wait_for_more_members_than_exist(capsys, monkeypatch) -> None:
    assert main(["init", "--sites", "3", "--peers", "5", "--yes"]) == 1
    assert "leave --peers out" in capsys.readouterr().err
    assert main(["init", "--sites", "5", "--peers", "2", "--yes"]) == 0


def test_not_all_of_many_sites_are_to_be_bootstrap_nodes(capsys) -> None:
    assert main(["init", "--sites", "70", "--yes"]) == 0
    assert "for at most 64 sites" in capsys.readouterr().out


@pytest.mark.parametrize("is_asked", [False, True])
def test_sites_at_one_address_get_ports_of_their_own(is_asked: bool, monkeypatch) -> None:
    address = "/ip4/198.18.0.1/tcp/5000/ws"
    monkeypatch.setattr(sys, "stdin", Keyboard("\n" * 3 + address))
    assert main(["init", "--sites", "2", *([] if is_asked else ["--listen", address])]) == 0
    listen = PeerConfig.load("swarm.yaml", "site-2.yaml").network.listen
    assert listen == ["/ip4/198.18.0.1/tcp/5001/ws"]


@pytest.mark.parametrize("options", ["--sites 5", "--all"])
def test_a_file_that_offers_secure_sums_lets_no_member_be_absent(options: str) -> None:
    assert main(["init", *options.split(), "--yes"]) == 0
    for line in ("# secure_sums: false", "# allow: []"):
        assert line in Path("swarm.yaml").read_text()
    members = [Identity.ephemeral().peer_id for _ in range(5)]
    keys = {"peers": 5, "security.admission": "allowlist", "security.allow": members}
    federate = combine_sources("swarm.yaml", keys, {"federate.secure_sums": True}).federate
    assert (federate.secure_absent, federate.start_weights) == (0, "same")
    assert not list(unread_keys(PeerConfig.load("swarm.yaml"), FEDAVG))


def test_a_program_of_the_user_is_not_replaced() -> None:
    Path("train.py").write_text("mine")
    assert main(["init", "--yes"]) == 0
    assert Path("train.py").read_text() == "mine"


@pytest.fixture
def program(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """The globals of the program that `init` writes, with a configuration to train alone."""
    assert main(["init", "--rounds", "1", "--yes"]) == 0
    Path("alone.yaml").write_text("federate: {total_round_num: 1}\nbittorrent: {enable: false}")
    monkeypatch.setattr(sys, "argv", ["train.py", "alone.yaml"])
    before = signal.signal(signal.SIGTERM, lambda *_: pytest.fail("SIGTERM is not handled"))
    with torch.random.fork_rng(devices=[]):
        yield runpy.run_path("train.py")["main"].__globals__
    _close_abandoned()  # as at the end of a process
    signal.signal(signal.SIGTERM, before)


def test_sigterm_ends_the_program_without_saving_a_model(program: dict[str, Any]) -> None:
    program["train"] = lambda *_: signal.raise_signal(signal.SIGTERM)
    with pytest.raises(SystemExit) as stopped:
        program["main"]()
    assert stopped.value.code == 130
    assert not Path("model-1.safetensors").exists()


@pytest.mark.thorough
@pytest.mark.parametrize(
    "keys",
    [
        *({"chunk": {"importance_method": name}} for name in ("snip", "fisher", "adaptive")),
        {"federate": {"aggregator": "scaffold"}},
        {"chunk": {"norm_policy": "recalibrate"}},
    ],
    ids=str,
)
def test_the_program_passes_what_the_settings_need(program: dict[str, Any], keys: dict) -> None:
    Path("more.yaml").write_text(json.dumps(keys))
    sys.argv.append("more.yaml")
    program["main"]()
    assert Path("model-1.safetensors").exists()


def test_sites_start_with_the_same_weights_and_train_with_other_random_numbers(
    program: dict[str, Any],
) -> None:
    weights, numbers, train_epoch = [], [], program["train"]

    def train(model: torch.nn.Module, *others: object) -> None:
        weights.append(next(model.parameters()).detach().clone())
        numbers.append(torch.rand(4))
        train_epoch(model, *others)

    program["train"] = train
    program.update(POOLED_SAMPLES=0, EPOCHS=1)  # so that the round is one epoch
    program["main"]()
    program["main"]()
    assert torch.equal(*weights)
    assert not torch.equal(*numbers)


@pytest.mark.parametrize("name", [[], ["--name", "hearts"]])
@pytest.mark.parametrize("sites", [[], ["--sites", "2"], ["--site", "a", "--site", "b"]])
def test_a_study_without_a_name_is_told_to_take_one(tmp_path, capsys, name, sites):
    assert main(["init", str(tmp_path / "study.yaml"), "--yes", *sites, *name]) == 0
    has_secret = "--site" not in sites  # which keeps studies apart
    assert ("--name" in capsys.readouterr().out) == (not name and not has_secret)
