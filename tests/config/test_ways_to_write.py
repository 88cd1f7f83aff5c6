"""Keys and values as people write them: each is read as it was meant, or refused with its cause."""

from pathlib import Path

import pytest

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.config import SiteNames, config_warnings
from p2pfl_torrent.overlay.identity import Identity

A, B, C = (Identity(bytes([seed]) * 32).peer_id for seed in (1, 2, 3))
LISTED = {"security.admission": "allowlist"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(text):
    Path("swarm.yaml").write_text(text)
    return PeerConfig.load("swarm.yaml")


def test_dotted_and_nested_keys_mix():
    config = load(
        "federate.mode: auto\nfederate: {client_num: 3}\n"
        "chunk: {importance_config.snip.batch_size: 7}"
    )
    assert (config.federate.mode, config.federate.client_num) == ("reduce", 3)
    assert config.chunk.importance_config.snip.batch_size == 7
    assert config.with_values(**{"federate.client_num": 4}).federate.client_num == 4


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("network.port: 4001", "did you mean network.listen, as in /ip4/0.0.0.0/tcp/4001"),
        ("network: {address: x}", "did you mean network.bootstrap?"),
        ("federate: {timeout: 9}", "did you mean bittorrent.timeout (a round's exchange)"),
        ("privacy: {epsilon: 9}", "did you mean privacy.max_epsilon?"),
        ("security: {secure_sums: true}", "did you mean federate.secure_sums?"),
        ("fedrate.mode: auto", "did you mean federate.mode?"),
        ("network.listen.port: 1", "give network.listen its whole value"),
        ("federate.mode: auto\nfederate: {mode: swarm}", "federate.mode is there twice"),
        ("federate.total_round_num: 1.000", "is 1.000: did you mean 1000?"),
        ("federate.max_num_samples: 1.000.000", "did you mean 1000000?"),
        ("storage.run_dir: $NO_SUCH_PLACE/run", "'$NO_SUCH_PLACE', which is not set"),
        ("swarm.site: north", "give the swarm's current file first"),
        (f"swarm: {{site: west, sites: {{north: {A}}}}}", "the sites of 'swarm' are north"),
        (f"swarm.sites: {{north: {A}, south: {A}}}", f"{A} (north and south) 2 times"),
        ("swarm.sites: {north: 12D3}", "is not of the form 12D3KooW..."),
        ("storage: {state_dir: a, previous_dir: a}", "a directory of its own"),
    ],
)
def test_a_mistake_is_named(text, sentence):
    with pytest.raises(ConfigError) as refused:
        load(text)
    assert sentence in str(refused.value)


@pytest.mark.parametrize(
    "written",
    [f"{A}, {B}", f"{A};{B},", f"\n    {A}\n    {B}", f"\n    - {A}\n      - {B}", f"[{A} {B}]"],
)
def test_peer_ids_are_read_however_they_are_separated(written):
    assert load(f"security:\n  admission: allowlist\n  allow: {written}").security.allow == [A, B]


def test_addresses_are_split_and_a_wrapped_one_is_not():
    one, two = (f"/ip4/192.0.2.1/tcp/1/p2p/{peer}" for peer in (A, B))
    assert load(f"network.bootstrap: {one}\n  {two}").network.bootstrap == [one, two]
    wrapped = one.replace("/p2p/", "/p2p/\n  ")
    assert load(f"network.bootstrap: {wrapped}").network.bootstrap == [one]


def test_a_peer_id_may_be_listed_only_once():
    with pytest.raises(ConfigError, match=rf"allow has {A} 2 times"):
        PeerConfig.from_mapping({**LISTED, "security.allow": [A, B, A]})


def test_a_new_run_may_not_wait_for_more_members_than_are_listed():
    keys = {
        **LISTED,
        "security.allow": [A, B, C],
        "federate.client_num": 4,
        "federate.mode": "auto",
    }
    keys |= {"federate.secure_sums": True, "storage.state_dir": "."}
    unmasked = PeerConfig.from_mapping(keys | {"federate.secure_sums": False})
    assert "security.allow lists only 3" in next(config_warnings(unmasked))
    with pytest.raises(ConfigError, match=r"client_num is 4, but security\.allow lists only 3"):
        PeerConfig.from_mapping(keys)
    Path("genesis.json").touch()
    assert PeerConfig.from_mapping(keys).federate.client_num == 4


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("10 minutes", 600), ("1 day", 86400), ("2 Hours", 7200), ("30 secs", 30), ("5 ms", 0.005)],
)
def test_units_may_be_written_out(text, seconds):
    assert load(f"bittorrent.timeout: {text}").bittorrent.timeout == seconds


@pytest.mark.parametrize("variable", ["$PLACE", "${PLACE}", "%PLACE%"])
def test_variables_are_expanded(variable, tmp_path, monkeypatch):
    monkeypatch.setenv("PLACE", str(tmp_path / "home"))
    keys = {"storage.state_dir": f"{variable}/state"}
    assert Path(PeerConfig.from_mapping(keys).storage.state_dir) == tmp_path / "home" / "state"


def test_names_replace_peer_ids_except_in_addresses():
    names = SiteNames(PeerConfig.from_mapping({"swarm.sites": {"north": A}}))
    assert names.in_text(f"{A} and {B} at /p2p/{A}") == f"north and {B} at /p2p/{A}"
    once = names.in_text(f"for {A}.", keep_ids=True)
    assert once == names.in_text(once, keep_ids=True) == f"for north ({A})."
