"""Values in the spellings that people use are accepted if they can only have one meaning."""

import unicodedata
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.config_schema import StorageSection
from p2pfl_torrent.core.errors import ConfigError

PEER = "12D3KooWSDq3NPZBpjCNpqUv3KzFZmZ3g7ERceJyaCZ9bArpRfMy"
ADDRESS = f"/ip4/127.0.0.1/tcp/4001/p2p/{PEER}"


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        ("federate: {server_lr: 1e-3}", "federate.server_lr", 0.001),
        ("federate: {server_tau: 1e-09}", "federate.server_tau", 1e-9),
        ("federate: {client_num: '7'}", "federate.client_num", 7),
        ("federate: {client_num: 7.0}", "federate.client_num", 7),
        ("federate: {client_num: ７}", "federate.client_num", 7),
        ("federate: {max_num_samples: 1e6}", "federate.max_num_samples", 1_000_000),
        ("federate: {max_num_samples: 10_000}", "federate.max_num_samples", 10_000),
        ("federate: {client_num: 010}", "federate.client_num", 10),
        ("swarm: {seed: 0xCAFE}", "swarm.seed", 0xCAFE),
        ("federate: {aggregator: FedAvg}", "federate.aggregator", "fedavg"),
        ("federate: {overlap: 'True'}", "federate.overlap", True),
        ("topology: {use: Off}", "topology.use", False),
        ("topology: {type: MESH}", "topology.type", "mesh"),
        ("bittorrent: {chunk_selection: Rarest first}", "bittorrent.chunk_selection",
         "rarest_first"),
        ("chunk: {importance_method: L2-Norm}", "chunk.importance_method", "l2_norm"),
        ("chunk: {include: 'head.*'}", "chunk.include", ["head.*"]),
        (f"network: {{bootstrap: {ADDRESS}}}", "network.bootstrap", [ADDRESS]),
        (f"network: {{bootstrap: \"{ADDRESS}\\r\\u200b\"}}", "network.bootstrap", [ADDRESS]),
        (f"security: {{admission: allowlist, allow: '{PEER[:9]} {PEER[9:]}'}}", "security.allow",
         [PEER]),
        ("swarm: {name: 007}", "swarm.name", "007"),
        ("swarm: {name: yes}", "swarm.name", "yes"),
        ("swarm: {name: 2026-01-31}", "swarm.name", "2026-01-31"),
        ("{topology: {type: custom, custom_graph: {'1': 2}}}", "topology.custom_graph", {1: [2]}),
    ],
)  # fmt: skip
def test_a_value_is_converted_to_the_type_of_its_key(
    text: str, key: str, value: object, tmp_path: Path
) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text(text)
    found = attrgetter(key)(PeerConfig.load(file))
    assert found == value
    assert type(found) is type(value)


def test_swarm_names_that_look_equal_are_equal() -> None:
    names = ["Klinik Süd", "Klinik\u00a0Süd", unicodedata.normalize("NFD", "Klinik Süd")]
    assert {PeerConfig().with_values(swarm__name=name).swarm.name for name in names} == {names[0]}


def test_numpy_numbers_and_paths_are_accepted(tmp_path: Path) -> None:
    config = PeerConfig().with_values(
        federate__client_num=np.int64(3),
        federate__server_lr=np.float32(0.5),
        topology__members=(),
        storage__state_dir=tmp_path,
    )
    assert config.federate.client_num == 3
    assert config.federate.server_lr == 0.5
    assert config.storage.state_dir == str(tmp_path)
    built = PeerConfig(storage=StorageSection(state_dir=tmp_path))  # type: ignore[arg-type]
    assert built.checked().storage.state_dir == str(tmp_path)


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"bittorrent__timeout": "x" * 4_000_000}, "xxx...."),
        ({"topology__type": "y" * 4_000_000}, "yyy...: use star"),
        ({"network__listen": ["z" * 4_000_000]}, "zzz... is not of the form"),
        ({"w" * 4_000_000: 3}, "www... is not a key"),
        ({"federate__client_num": list(range(100_000))}, "must be a whole number, not a list."),
    ],
)  # fmt: skip
def test_a_long_value_is_shortened_in_the_message(values: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError) as raised:
        PeerConfig().with_values(**values)
    assert expected in str(raised.value)
    assert len(str(raised.value)) < 250


def test_paths_do_not_depend_on_later_changes_of_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    config = PeerConfig().with_values(
        storage__state_dir="state",
        storage__run_dir="~/run",
        metrics__tensorboard_dir="curves",
        task__data_root="~",
    )
    monkeypatch.chdir("/")
    assert config.checked().storage.state_dir == str(tmp_path / "state")
    assert config.storage.run_dir == str(tmp_path / "home" / "run")
    assert config.metrics.tensorboard_dir == str(tmp_path / "curves")
    assert config.task.data_root == str(tmp_path / "home")
    assert PeerConfig().checked().storage == StorageSection()


def test_two_spellings_of_one_key_are_an_error() -> None:
    topology = {"type": "custom", "custom_graph": {1: [2], "1": [3]}}
    with pytest.raises(ConfigError, match=r"^topology.custom_graph"):
        PeerConfig.from_mapping({"federate": {"client_num": 3}, "topology": topology})


def test_a_custom_graph_gives_the_number_of_members_unless_that_is_set() -> None:
    graph = {"topology.type": "custom", "topology.custom_graph": {1: [2, 3], 4: [3, 5]}}
    config = PeerConfig.from_mapping({**graph, "federate.mode": "auto"})
    assert config.federate.client_num == config.checked().federate.client_num == 5
    assert PeerConfig.from_mapping({**graph, "federate.client_num": 6}).federate.client_num == 6
    with pytest.raises(ConfigError, match=r"set federate\.client_num to 5, or use numbers"):
        PeerConfig.from_mapping({**graph, "federate.client_num": 2})
