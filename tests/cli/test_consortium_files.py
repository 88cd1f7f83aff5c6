"""`init --site` and `next` write a consortium's runs, and overwrite nothing."""

from pathlib import Path

import pytest

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import config_warnings
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.setup.site_check import check_admission

A, B, C, D = (Identity(bytes([seed]) * 32).peer_id for seed in (1, 2, 3, 4))
FOUR = "--site north --site south --site east --site harbour"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(words):
    return main(words.split())


def files():
    return {path: path.read_bytes() for path in Path().glob("*.*")}


@pytest.mark.parametrize("options", ["", "--secure-sums", "--secure-sums --authority keys"])
def test_every_site_is_admitted_with_the_files_of_init(options):
    assert run(f"init {FOUR} {options} --yes") == 0
    for name in ("north", "south", "east", "harbour"):
        config = PeerConfig.load("swarm.yaml", f"site-{name}.yaml")
        assert check_admission(config) == identity_of(Path(f"state-{name}"))
        assert config.security.admission != "open"
        assert config.federate.secure_sums == bool(options)
        assert not list(config_warnings(config))


@pytest.mark.parametrize(
    ("sites", "is_local"),
    [
        (FOUR, True),
        (f"--site a={A}@localhost --site b={B}", True),
        (f"--site a={A}@203.0.113.7 --site b={B}", False),
    ],
    ids=["names only", "localhost", "public"],
)
def test_files_that_work_only_on_this_machine_are_not_to_be_sent(sites, is_local, capsys):
    assert run(f"init {sites} --yes") == 0
    printed = capsys.readouterr().out
    assert ("only on this machine" in printed) == is_local
    assert ("Send each site" in printed) != is_local


def test_each_form_of_an_address():
    sites = [
        f"St Mary={A}@203.0.113.7",
        f"b={B}@b.example.org:443",
        f"c={C}",
        f"d=/ip6/2001:db8::7/tcp/9/p2p/{D}",
    ]
    assert main(["init", "--yes", *(f"--site={site}" for site in sites)]) == 0
    found = [
        PeerConfig.load("swarm.yaml", f"site-{name}.yaml").network
        for name in ("st-mary", "b", "c", "d")
    ]
    assert [(*each.listen, *each.announce) for each in found] == [
        ("/ip4/0.0.0.0/tcp/4001", "/ip4/203.0.113.7/tcp/4001"),
        ("/ip4/0.0.0.0/tcp/443", "/dns/b.example.org/tcp/443"),
        ("/ip4/0.0.0.0/tcp/0",),
        ("/ip6/::/tcp/9", "/ip6/2001:db8::7/tcp/9"),
    ]
    assert len(found[0].bootstrap) == 3
    assert not list(Path().glob("state-*"))


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (f"--site a={A}@h:1 --site b={A}@h:2", "a and b have the same PeerId"),
        (f"--site a={A}@h --site b={B}@h", "the same address"),
        (f"--site a={A[:-3]}@h --site b={B}", "is not a whole PeerId"),
        (f"--site a={A} --site b={B}", "No site has an address"),
        (f"--site a={A}@0.0.0.0 --site b={B}", "Nobody can dial a"),
        (f"--site a={A}@http://h --site b={B}", "is not of the form HOST:PORT"),
        (f"--site a={A}@h --site b", "b would be on this machine only"),
        (f"--site {A} --site {B}", "does not begin with one site's name"),
        ("--site a,b,c", "with one option for each site"),
        ("--site a --site b --secure-sums", "needs 3 sites or more"),
        ("--secure-sums", "name each with --site"),
    ],
)
def test_a_wrong_site_is_refused_and_nothing_is_written(options, sentence, capsys):
    assert run(f"init {options} --yes") == 1
    assert sentence in capsys.readouterr().err
    assert not files()


def test_the_next_runs_keep_keys_and_own_settings_and_change_no_file():
    assert run(f"init {FOUR} --secure-sums --authority keys --name ward --yes") == 0
    with Path("site-south.yaml").open("a") as file:
        file.write("  data_root: $DATA_OF_SOUTH/scans\n")
    before = files()
    assert run("next swarm.yaml --drop east --add west --authority keys") == 0
    assert run("next swarm-2.yaml --add lake --authority keys --rounds 7") == 0
    assert before.items() < files().items()
    assert "data_root: $DATA_OF_SOUTH/scans" in Path("site-south-3.yaml").read_text()
    north, west = (PeerConfig.load("swarm-2.yaml", f"site-{s}-2.yaml") for s in ("north", "west"))
    assert check_admission(north) == identity_of(Path("state-north"))
    assert (west.swarm.newcomer, west.swarm.name, west.task.part) == (True, "ward-2", 3)
    assert identity_of(Path("state-east")) not in west.security.allow
    third = PeerConfig.load("swarm-3.yaml", "site-west-3.yaml")
    assert (third.swarm.newcomer, Path(third.storage.previous_dir).name) == (False, "state-west")
    assert (third.federate.client_num, third.federate.total_round_num) == (5, 7)


def test_the_numbered_sites_of_earlier_releases_have_a_next_run():
    assert run("init --sites 3 --authority keys --yes") == 0
    for number in (1, 2, 3):
        peer = identity_of(Path(f"state-{number}"))
        assert (
            run(f"invite swarm.yaml {peer} --authority keys --output invitation-{number}.txt") == 0
        )
    assert run("next swarm.yaml --drop site-3 --add west --authority keys") == 0
    config = PeerConfig.load("swarm-2.yaml", "site-2-2.yaml")
    assert check_admission(config) == identity_of(Path("state-2"))


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("swarm.yaml --drop eats", "the sites are north, south, east and harbour"),
        ("swarm.yaml --drop east", "--authority"),
        ("swarm.yaml --add north --authority keys", "north is a site already"),
        (
            "swarm.yaml --drop east --drop north --authority keys",
            "needs 3 sites or more: drop fewer",
        ),
        ("site-north.yaml", "swarm.sites is empty"),
    ],
)
def test_a_wrong_next_run_is_refused_and_nothing_is_written(words, sentence, capsys):
    assert run(f"init {FOUR} --secure-sums --authority keys --yes") == 0
    before = files()
    assert run(f"next {words}") == 1
    assert sentence in capsys.readouterr().err
    assert files() == before


def test_the_files_of_two_runs_cannot_be_mixed():
    assert run(f"init {FOUR} --yes") == run("next swarm.yaml") == 0
    for pair in (("swarm.yaml", "site-north-2.yaml"), ("swarm-2.yaml", "site-north.yaml")):
        with pytest.raises(ConfigError, match="give the two files of one run"):
            PeerConfig.load(*pair)


def test_the_files_of_two_sites_cannot_be_mixed():
    assert run(f"init {FOUR} --yes") == 0
    with pytest.raises(ConfigError, match="give only this site's own file"):
        PeerConfig.load("swarm.yaml", "site-north.yaml", "site-south.yaml")


def test_git_ignores_new_folders_with_keys_and_no_others():
    assert run("init --site north --site south --authority keys --yes") == 0
    assert run("id .") == 0
    ignored = {path.parent.name: path.read_text() for path in Path().rglob(".gitignore")}
    assert ignored == dict.fromkeys(["state-north", "state-south", "keys"], "*\n")
