"""A plain name has the effect of its long key, wherever a user can write it."""

from operator import attrgetter
from pathlib import Path

import pytest
import yaml
from torch import nn

from p2pfl_torrent import (
    AsyncPeer,
    ConfigError,
    Peer,
    PeerConfig,
    agree,
    attach,
    join,
)
from p2pfl_torrent.cli import main
from p2pfl_torrent.config import DEFAULTS_VARIABLE, OVERRIDES_VARIABLE, combine_sources
from p2pfl_torrent.config.open_keys import PACE_KEYS, is_given
from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.core.membership import overlay_topology
from p2pfl_torrent.core.terms.topology_names import BUILT_IN
from p2pfl_torrent.peer import entry_point

ADDRESS = "/ip4/127.0.0.1/tcp/44973/p2p/12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"
NAMES = [
    ("address", "network.bootstrap", ADDRESS),
    ("listen", "network.listen", "/ip4/127.0.0.1/tcp/4001"),
    ("peers", "federate.client_num", 4),
    ("rounds", "federate.total_round_num", 20),
    ("topology", "topology.type", "ring"),
    ("importance", "chunk.importance_method", "l2_norm"),
    ("deadline", "bittorrent.timeout", "10 s"),
    ("state_dir", "storage.state_dir", "state"),
]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(keys, name="a.yaml"):
    Path(name).write_text(yaml.safe_dump(keys))
    return name


def as_keywords(keys):
    return {key.replace(".", "__"): value for key, value in keys.items()}


READERS = {
    "dictionary": PeerConfig.from_mapping,
    "file": lambda keys: PeerConfig.load(write(keys)),
    "with_values": lambda keys: PeerConfig().with_values(**as_keywords(keys)),
    "Peer": lambda keys: Peer([write({"swarm.name": "a"}), keys], nn.Linear(2, 2)).config,
    "join": lambda keys: join(nn.Linear(2, 2), show_progress=False, **as_keywords(keys)).config,
}


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
@pytest.mark.parametrize(("name", "key", "value"), NAMES)
def test_a_plain_name_sets_its_key(read, name, key, value):
    assert read({name: value}) == read({key: value}) != read({})


class Planned(Exception):
    """Ends a call before it joins a swarm."""


def call_attach(**options):
    attach(nn.Linear(2, 2), num_samples=1, **options)


def call_lightning(**options):
    pytest.importorskip("p2pfl_torrent.integrations.lightning").LightningCallback(**options)


def call_hugging_face(**options):
    pytest.importorskip("p2pfl_torrent.integrations.huggingface").HuggingFaceCallback(**options)


@pytest.mark.parametrize(
    "call",
    [
        call_attach,
        agree,
        pytest.param(call_lightning, marks=pytest.mark.slow),
        pytest.param(call_hugging_face, marks=pytest.mark.slow),
    ],
)
def test_every_entry_point_passes_its_keywords_on(call, monkeypatch):
    def stop(kind, config, *rest):
        raise Planned(config)

    def config_of(keys):
        with pytest.raises(Planned) as planned:
            call(show_progress=False, **as_keywords(keys))
        return planned.value.args[0]

    monkeypatch.setattr(entry_point, "PeerPlan", stop)
    for name, key, value in NAMES:
        assert config_of({name: value}) == config_of({key: value}) != config_of({})
    file = write({"deadline": 5})
    assert config_of({"config": file}).deadline == 5
    assert config_of({"config": file, "deadline": None}).deadline is None


def test_topology_is_also_a_section():
    dotted = PeerConfig.from_mapping({"topology": "tree", "topology.arity": 3})
    assert dotted == PeerConfig.from_mapping({"topology": {"type": "tree", "arity": 3}})
    assert PeerConfig.from_mapping({"topology": None}) == PeerConfig()


@pytest.mark.parametrize(("name", "key", "value"), [n for n in NAMES if n[0] != "topology"])
def test_a_configuration_has_its_plain_names_as_attributes(name, key, value):
    config = PeerConfig.from_mapping({name: value})
    assert getattr(config, name) == attrgetter(key)(config) != getattr(PeerConfig(), name)


@pytest.mark.parametrize(
    ("written", "hint"),
    [("sites", "peers, their number, or"), ("clients", "peers?"), ("num_rounds", "rounds?")],
)
def test_a_hint_gives_the_plain_name(written, hint):
    with pytest.raises(ConfigError) as refused:
        PeerConfig.from_mapping({written: 4})
    assert f"did you mean {hint}" in str(refused.value)


@pytest.mark.parametrize("kind", [Peer, AsyncPeer])
def test_a_peer_says_where_settings_go(kind):
    with pytest.raises(TypeError, match=rf"Write {kind.__name__}\({{'peers': "):
        kind({}, nn.Linear(1, 1), peers=4)


@pytest.mark.parametrize("options", [[], ["--sites", "2"]])
def test_the_manuals_lines_can_be_appended_to_the_files_of_init(options, tmp_path):
    assert main(["init", str(tmp_path / "swarm.yaml"), "--yes", *options]) == 0
    files = [tmp_path / "swarm.yaml", *tmp_path.glob("site-1.yaml")]
    with files[-1].open("a") as file:
        file.write(f"listen: /ip4/0.0.0.0/tcp/0\naddress: [{ADDRESS}]\n")
        file.write("federate: {quorum: 1}\nchunk: {norm_policy: auto}\nstorage: {keep_rounds: 3}")
    config = PeerConfig.load(*files)
    assert (config.listen, config.address) == (["/ip4/0.0.0.0/tcp/0"], [ADDRESS])
    assert (config.federate.quorum, config.storage.keep_rounds, config.rounds) == (1, 3, 10)


@pytest.mark.parametrize(
    "text",
    [
        "federate: {quorum: 1}\nfederate: {quorum: 0.5}",
        "network: {listen: /ip4/0.0.0.0/tcp/1}\nlisten: /ip4/0.0.0.0/tcp/2",
    ],
)
def test_an_appended_line_does_not_silently_replace_what_a_user_has_chosen(text, tmp_path):
    (tmp_path / "swarm.yaml").write_text(text)
    with pytest.raises(ConfigError, match=r"twice|two values"):
        PeerConfig.load(tmp_path / "swarm.yaml")


@pytest.mark.parametrize("text", ["1 min 30 s", "1min30s", "1 minute 30 seconds", "0.025 h"])
def test_a_time_may_have_several_units(text):
    assert PeerConfig.from_mapping({"deadline": text}).deadline == pytest.approx(90)


@pytest.mark.parametrize("text", ["1 min 30", "1 min 30 MB", "1 min -30 s"])
def test_each_part_of_a_time_needs_a_unit_of_time(text):
    with pytest.raises(ConfigError, match="deadline"):
        PeerConfig.from_mapping({"deadline": text})


def test_two_spellings_must_have_one_value():
    assert PeerConfig.from_mapping({"deadline": "1 min", "bittorrent.timeout": 60}).deadline == 60
    for other in (61, None):
        with pytest.raises(ConfigError, match=r"deadline and bittorrent.timeout are one setting"):
            PeerConfig.load(write({"deadline": "1 min", "bittorrent": {"timeout": other}}))


def test_a_later_source_and_a_keyword_replace_either_spelling():
    plain, long = {"rounds": 3}, {"federate.total_round_num": 4}
    assert combine_sources(plain, long).federate.total_round_num == 4
    assert combine_sources(long, plain).federate.total_round_num == 3
    assert READERS["join"](plain | long).federate.total_round_num == 3


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
@pytest.mark.parametrize(
    ("name", "value"),
    [("rounds", 0), ("peers", "few"), ("deadline", "3 kg"), ("topology", "rign"), ("address", "x")],
)
def test_an_error_has_the_name_that_was_written(read, name, value):
    with pytest.raises(ConfigError, match=rf"\b{name}\b") as error:
        read({name: value})
    assert PLAIN_NAMES[name] not in str(error.value)


def test_an_error_does_not_have_the_name_in_a_replaced_source():
    with pytest.raises(ConfigError, match=r"^federate.total_round_num is 0"):
        combine_sources({"rounds": 3}, {"federate.total_round_num": 0})


def test_a_misspelt_plain_name_is_guessed():
    with pytest.raises(ConfigError, match=r"did you mean deadline\?"):
        PeerConfig.from_mapping({"dealine": 3})


def test_a_relative_state_directory_is_also_looked_for_beside_its_file():
    Path("study").mkdir()
    config = PeerConfig.load(write({"state_dir": "state"}, "study/a.yaml"))
    assert config._origin.state_beside_file == str(Path("study/state").absolute())


def test_next_reads_plain_names_and_keeps_the_paths_of_other_machines():
    assert main(["init", "--site=north", "--site=south", "--yes"]) == 0
    site = yaml.safe_load(Path("site-north.yaml").read_text())
    del site["storage"]["state_dir"]
    write(site | {"state_dir": "~/state"}, "site-north.yaml")
    write(yaml.safe_load(Path("swarm.yaml").read_text()) | {"deadline": "none"}, "swarm.yaml")
    assert main(["next", "swarm.yaml"]) == 0
    storage = yaml.safe_load(Path("site-north-2.yaml").read_text())["storage"]
    assert (storage["previous_dir"], storage["state_dir"]) == ("~/state", "~/state-2")
    assert PeerConfig.load("swarm-2.yaml").deadline is None


@pytest.mark.parametrize("key", PACE_KEYS)
@pytest.mark.parametrize("word", [None, "none", "automatic"])
def test_a_time_out_can_be_unset(key, word):
    earlier = PeerConfig.from_mapping({key: 1})
    assert combine_sources(earlier, write({key: word})) == PeerConfig()
    assert not is_given(earlier.with_values(**as_keywords({key: word})), key)


@pytest.mark.parametrize("key", PACE_KEYS)
def test_a_time_out_that_is_set_to_its_number_makes_another_configuration(key):
    assert PeerConfig.from_mapping({key: attrgetter(key)(PeerConfig())}) != PeerConfig()


def test_a_chosen_mode_differs_from_a_written_one():
    auto = PeerConfig.from_mapping({"federate.mode": "auto", "topology": "mesh"})
    chosen = {"chunk.compression": auto.chunk.compression, "chunk.frozen": auto.chunk.frozen}
    written = PeerConfig.from_mapping({"federate.mode": auto.federate.mode, **chosen})
    assert repr(auto) == repr(written)
    assert auto != written


def test_no_deadline_keeps_the_released_number():
    config = PeerConfig.from_mapping({"deadline": None})
    assert config.deadline is None
    assert config.bittorrent.timeout == config.to_mapping()["bittorrent"]["timeout"] == 600


def test_a_launcher_does_not_bring_a_removed_deadline_back(monkeypatch):
    monkeypatch.setenv(DEFAULTS_VARIABLE, write({"deadline": 5}))
    assert READERS["join"]({}).deadline == 5
    assert READERS["join"]({"deadline": None}).deadline is None
    monkeypatch.setenv(OVERRIDES_VARIABLE, write({"deadline": None}, "b.yaml"))
    assert READERS["join"]({"deadline": 7}).deadline is None


def test_init_shows_the_plain_names_and_no_deadline(capsys):
    assert main(["init", "-", "--yes", "--all"]) == 0
    text = capsys.readouterr().out
    assert "  # timeout: none\n" in text
    assert "  # train_timeout: automatic\n" in text
    words = " ".join(text.replace("#", "").split())
    assert all(f"Plain name: {name}" in words for name, _, _ in NAMES)


@pytest.mark.parametrize("sites", [[], ["--site", "north", "--site", "south"]])
def test_init_takes_a_deadline_and_an_importance(sites, tmp_path):
    file = tmp_path / "swarm.yaml"
    options = ["--deadline", "1 min 30 s", "--importance", "l2_norm", "--yes"]
    assert main(["init", str(file), *options, *sites]) == 0
    config = PeerConfig.load(file)
    assert (config.deadline, config.importance) == (90, "l2_norm")


def test_every_built_in_topology_has_a_graph():
    assert tuple(overlay_topology._BUILDERS) == BUILT_IN
