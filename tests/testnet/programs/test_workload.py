"""Which settings, files and data each copy of a program gets."""

import json
import os
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import yaml

import p2pfl_torrent
from p2pfl_torrent import cli
from p2pfl_torrent.config import DEFAULTS_VARIABLE
from testnet import from_arguments
from testnet.arguments import parse
from testnet.entry import main
from testnet.plans.description import peer_config
from testnet.programs import inputs
from tests.testnet.machines import a_machine
from tests.testnet.test_render import SCHEMA, VERSIONS


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch):
    monkeypatch.setattr("testnet.machine.inspect_machine", a_machine)


def config_of(words):
    return peer_config(from_arguments.load_fleet(parse(["up", *shlex.split(words)])), "run")


def rendered(words, engine="compose"):
    assert main(["render", engine, "--out", "../out", *shlex.split(words)]) == 0
    name = "compose.yaml" if engine == "compose" else "fleet.yaml"
    return list(yaml.safe_load_all(Path("../out", name).read_text()))


def second_copy(words):
    rendered(words)
    return json.loads(Path("../out/peer-2-program.json").read_text())


def test_a_swarms_file_outranks_the_fleet_and_the_command_line_outranks_both():
    Path("a.yaml").write_text(
        "federate: {mode: distributed, total_round_num: 50}\ntopology.type: mesh\n"
        "chunk.num_chunks: 7"
    )
    config = config_of("mixed --rounds 2 a.yaml --set chunk.num_chunks=9")
    assert (config.federate.mode, config.topology.type) == ("distributed", "mesh")
    assert (config.federate.total_round_num, config.chunk.num_chunks) == (2, 9)


def test_plain_names_work_in_files_and_on_the_command_line(capsys):
    Path("a.yaml").write_text("rounds: 50\ntopology: ring\ndeadline: 9 s")
    config = config_of("mixed a.yaml --set importance=l2_norm")
    assert (config.federate.total_round_num, config.topology.type) == (50, "ring")
    assert (config.deadline, config.chunk.importance_method) == (9, "l2_norm")
    for words in ("mixed", "mixed a.yaml", "mixed mine.py a.yaml"):
        assert config_of(f"{words} --set deadline=none").deadline is None
    assert main(["plan", "mixed", "--set", "deadline=none"]) == 0
    assert main(["plan", "mixed", "--set", "state_dir=here"]) != 0
    assert "The testnet sets state_dir itself" in capsys.readouterr().err


def test_a_swarms_file_applies_where_the_program_sets_nothing(monkeypatch):
    Path("a.yaml").write_text("federate: {mode: swarm, total_round_num: 50}")
    copy = second_copy("mixed mine.py a.yaml")
    assert not copy["defaults"].keys() & copy["overrides"].keys()
    Path("defaults.yaml").write_text(yaml.safe_dump(copy["defaults"]))
    monkeypatch.setenv(DEFAULTS_VARIABLE, "defaults.yaml")
    peer = p2pfl_torrent.join(torch.nn.Linear(2, 2), rounds=4, show_progress=False)
    assert (peer.config.federate.mode, peer.config.federate.total_round_num) == ("swarm", 4)


@pytest.mark.parametrize("peers", [2, 10, 100])
def test_the_mode_auto_chooses_as_outside_a_fleet(peers):
    found = config_of(f"two.toml --peers {peers} --set federate.mode=auto")
    real = found.from_mapping({"federate.mode": "auto", "federate.client_num": peers})
    assert (found.federate.mode, found.topology) == (real.federate.mode, real.topology)


def test_a_program_gets_only_the_time_outs_that_were_written():
    copy = second_copy("mixed mine.py")
    assert not [key for key in (*copy["defaults"], *copy["overrides"]) if "timeout" in key]
    assert (
        second_copy("mixed mine.py --set deadline=2min")["overrides"]["bittorrent.timeout"] == 120
    )


def test_each_peer_gets_one_sites_file_and_a_new_key(project):
    sites = "--site north --site south --site east".split()
    assert cli.main(["init", *sites, "--secure-sums", "--yes"]) == 0
    files = "swarm.yaml site-east.yaml site-north.yaml site-south.yaml"
    copy = second_copy(f"hospitals train.py {files}")
    assert copy["command"][1:] == [str(project / "swarm.yaml"), str(project / "site-south.yaml")]
    real = yaml.safe_load(Path("swarm.yaml").read_text())["security"]["allow"]
    assert len({*real, *copy["overrides"]["security.allow"]}) == 6
    assert config_of(f"hospitals {files}").federate.secure_sums  # with a recipe
    assert main(["plan", "mixed", *files.split()]) == 1


def test_containers_mount_the_program_and_only_their_own_data(project):
    words = "two.toml mine.py --data ../site-{part} --seed 7 -- {seed} --words=../words.txt {other}"
    (shared := project.with_name("words.txt")).touch()
    assert second_copy(words)["command"][1:] == ["7", f"--words={shared}", "{other}"]
    [file] = rendered(words)
    pytest.importorskip("jsonschema").Draft7Validator(json.loads(SCHEMA.read_text())).validate(file)
    volumes = file["services"]["peer-2"]["volumes"]
    mounted = [Path(each["source"]).name for each in volumes if each.get("read_only")]
    assert mounted[:3] == ["my project", "site-2", "words.txt"]
    assert "site-1" not in mounted
    *_, job = rendered(words, "kubernetes")
    pytest.importorskip("kubernetes_validate").validate(job, VERSIONS[-1], strict=True)
    assert str(project.with_name("site-2")) in str(job["spec"]["template"]["spec"]["volumes"])


def test_containers_mount_the_data_of_a_recipe(project):
    [file] = rendered("two.toml --set task.recipe=mnist --data pictures")
    assert file["services"]["peer-1"]["volumes"][0]["source"] == str(project / "pictures")


@pytest.mark.parametrize("links", [1, 300])
def test_containers_mount_linked_data_and_downloaded_data_sets(tmp_path, monkeypatch, links):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.delenv("HF_DATASETS_CACHE", raising=False)
    for name in ("hf/datasets", "archive", "site/pictures"):
        (tmp_path / name).mkdir(parents=True)
    for number in range(links):
        (tmp_path / f"archive/{number}").touch()
        (tmp_path / f"site/pictures/{number}").symlink_to(f"../../archive/{number}")
    [file] = rendered("two.toml mine.py --data ../site")
    mounted = {each.get("source") for each in file["services"]["peer-1"]["volumes"]}
    needed = "hf/datasets", "archive/0" if links == 1 else "archive"
    assert {str(tmp_path / name) for name in needed} <= mounted


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("up two.toml none.py", "none.py is not a file"),
        ("up mine.py", "name a fleet first"),
        ("up two.toml mine.py 3", "own arguments after --"),
        ("up two.toml mine.py --lr 3", "own options after --"),
        ("up two.toml -- 3", "are for a program"),
        ("up two.toml mine.py none.yaml", "none.yaml does not exist"),
        ("up two.toml mine.py --data site-{part}", "the data of peer-1, does not exist"),
        ("up two.toml mine.py --package not-installed-here", "pip install"),
        ("up two.toml --package=-e.", "give names such as"),
        ("up two.toml --set chunk.compresion=none", "did you mean chunk.compression?"),
        ("up two.toml --set chunk.compression", "write a key and its value"),
        ("up two.toml --set federate.client_num=3", "use --peers"),
        ("up two.toml --set profiles.plane.up=1Mbit", "did you mean plain?"),
        ("plan two.toml mine.py --backend docker --data /usr", "cannot mount /usr"),
        ("sweep two.toml --vary chunk.compression=none,zip", "may not be 'zip'"),
        ("sweep two.toml mine.py --pooled nowhere", "give --pooled the data of all sites"),
        ("sweep two.toml --vary seed=1,2", "give --seeds"),
        ("sweep two.toml --seeds 1000 --vary rounds=1,2,3 --vary task.lr=1,2,3,4", "12,000 runs"),
    ],
)
def test_a_mistake_is_one_line_before_anything_starts(words, sentence, capsys):
    assert main(words.split()) != 0
    [line] = capsys.readouterr().err.splitlines()
    assert sentence in line
    assert not Path("../runs").exists()


def test_config_gives_a_file_to_the_testnet_alone():
    Path("a.yaml").write_text("chunk.compression: none")
    copy = second_copy("two.toml mine.py --config a.yaml")
    assert (copy["command"][1:], copy["defaults"]["chunk.compression"]) == ([], "none")


def test_the_tools_in_sbin_are_found_with_an_ordinary_users_path(monkeypatch):
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    assert main(["plan", "two.toml"]) == 0
    assert os.get_exec_path()[:3] == ["/usr/bin", "/bin", "/usr/sbin"]


def test_a_fleet_says_why_it_has_no_namespaces(monkeypatch, capsys):
    here = replace(a_machine(), why_no_namespaces="No tc.", why_no_engine="None.")
    monkeypatch.setattr("testnet.machine.inspect_machine", lambda: here)
    assert main(["plan", "hospitals"]) == 0
    assert "No tc." in " ".join(capsys.readouterr().out.split())


def test_containers_get_the_users_other_groups(monkeypatch):
    arguments = parse(["plan", "two.toml", "mine.py", "--backend", "docker"])
    plan = from_arguments.make_plan(arguments, from_arguments.load_fleet(arguments), a_machine())
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "getgroups", lambda: [1000, 2000])
    assert inputs.container_groups(plan) == ["1000", "2000"]
