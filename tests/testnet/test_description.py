"""Reading fleets' files, and the message for each mistake."""

import math
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import testnet
from p2pfl_torrent.core.parsing.quantities import (
    NUMBER,
    RATE,
    SHARE,
    SIZE,
    TIME,
    QuantityKind,
    parse_quantity,
)
from testnet import units
from testnet.faults.fault_schema import FaultTable
from testnet.plans import description
from testnet.plans.description import Fleet, apportion_peers, from_mapping
from testnet.plans.plan import LinkShape
from testnet.testnet_errors import DescriptionError

FLEETS = Path(testnet.__file__).with_name("fleets")
PHONE = {"devices": {"smartphone_high": 2}}


@given(
    st.lists(st.floats(0, 1e6), min_size=1, max_size=12).filter(lambda all_: sum(all_) > 1e-3),
    st.integers(1, 1000),
)
def test_counts_add_up_and_are_within_one_of_their_share(parts: list[float], peers: int) -> None:
    found = apportion_peers(parts, peers)
    assert sum(found) == peers
    for part, count in zip(parts, found, strict=True):
        assert abs(count - part / sum(parts) * peers) < 1 + 1e-6


@given(st.lists(st.integers(0, 500), min_size=1, max_size=12).filter(any))
def test_counts_stay_the_same_for_the_same_number_of_peers(numbers: list[int]) -> None:
    assert apportion_peers(numbers, sum(numbers)) == tuple(numbers)


def test_importance_may_stand_at_the_top_or_in_its_section() -> None:
    for keys in ({"importance": "snip"}, {"swarm": {"chunk": {"importance_method": "snip"}}}):
        fleet = from_mapping(PHONE | keys)
        assert description.peer_config(fleet, "run").importance == "snip"
    with pytest.raises(DescriptionError, match="snp"):
        from_mapping(PHONE | {"importance": "snp"})


def test_with_equal_remainders_kinds_without_peers_come_first() -> None:
    assert apportion_peers([0.5, 0.5], 3) == (2, 1)
    assert apportion_peers([3, 1], 2) == (1, 1)
    assert apportion_peers([1, 1, 1], 2) == (1, 1, 0)


@pytest.mark.parametrize(
    ("text", "kind", "value"),
    [
        ("50 Mbit", RATE, 50e6), ("128kbit/s", RATE, 128e3), (2e6, RATE, 2e6),
        ("1 Gbps", RATE, 1e9), ("2 GB", SIZE, 2e9), ("512 MiB", SIZE, 2**29),
        ("20 ms", TIME, 0.02), (" 1.5 min ", TIME, 90), ("2 %", SHARE, 0.02),
        ("0.1 %", SHARE, 0.001), ("0.25", SHARE, 0.25), (3, NUMBER, 3),
    ],
)  # fmt: skip
def test_quantities_as_people_write_them(text: object, kind: QuantityKind, value: float) -> None:
    assert math.isclose(parse_quantity(text, kind), value)


@given(st.floats(1, 1e12))
def test_a_printed_rate_can_be_parsed(rate: float) -> None:
    assert math.isclose(
        parse_quantity(units.rate(float(f"{rate:.4g}")), RATE),
        rate,
        rel_tol=0.01,
    )


def test_the_seeds_ten_devices() -> None:
    fleet = description.load(FLEETS / "seed.toml")
    assert [fleet.device(number) for number in range(1, 11)] == [
        *["smartphone_high"] * 2, *["smartphone_low"] * 4, *["raspberry_pi"] * 2,
        "iot_device", "edge_server",
    ]  # fmt: skip
    assert (fleet.topology, fleet.rounds, fleet.task["recipe"]) == ("full", 3, "digits")
    assert description.peer_config(fleet, "run").chunk.compression == "progressive"
    sensor = fleet.profiles["iot_device"]
    assert (sensor.cpus, sensor.memory, sensor.gpu) == (0.1, 2_000_000_000, 0.15)
    assert sensor.link == LinkShape(128e3, 512e3, 0.3, 0.05)


@pytest.mark.parametrize("file", sorted(FLEETS.glob("*.toml")), ids=lambda file: file.stem)
def test_every_fleet_of_the_package_is_valid(file: Path) -> None:
    fleet = description.load(file)
    assert fleet.name == file.stem
    assert description.load(file, peers=7, rounds=2, topology="ring").peers == 7


def test_changing_the_number_of_peers_keeps_the_proportions() -> None:
    fleet = description.load(FLEETS / "seed.toml", peers=20)
    assert dict(fleet.devices)["smartphone_low"] == 8
    with pytest.raises(DescriptionError, match=r"peers is 0: it must be from 1"):
        description.load(FLEETS / "seed.toml", peers=0)


def test_misspelt_words_and_quoted_numbers_are_accepted() -> None:
    fleet = from_mapping(
        {
            "devices": {"raspberry_pi": "2", "smartphone_low": 1},
            "rounds": "4",
            "topology": "Ring",
            "deadline": "6e1 S",
            "network_simulation": "yes",
            "profiles": {"raspberry_pi": {"up": "2 mbit"}},
            "swarm": {"federate": {"server_lr": "1e-3"}},
            "faults": [{"action": "KILL", "peers": "peer-1", "round": "2", "at": "1e1"}],
        }
    )
    assert (fleet.peers, fleet.rounds, fleet.topology, fleet.deadline) == (3, 4, "ring", 60.0)
    assert fleet.network_simulation
    assert fleet.profiles["raspberry_pi"].up == 2e6
    fault = FaultTable(1, fleet.faults[0])
    assert (fault.action, fault.when()) == ("kill", (2, 10.0))


def test_profiles_can_be_based_on_others() -> None:
    fleet = from_mapping(
        {
            "devices": {"attic": "75 %", "raspberry_pi": 0.25},
            "peers": 4,
            "profiles": {
                "attic": {"like": "raspberry_pi", "up": "2 Mbit", "disk": "1 GB"},
                "raspberry_pi": {"like": "raspberry_pi", "cpus": 0.5},
            },
        }
    )
    attic = fleet.profiles["attic"]
    assert (attic.up, attic.down, attic.cpus, attic.disk) == (2e6, 50e6, 0.5, 10**9)
    assert fleet.devices == (("attic", 3), ("raspberry_pi", 1))


def test_the_peers_configuration_matches_the_fleet() -> None:
    fleet = from_mapping(
        {
            "devices": {"smartphone_high": 3}, "topology": "custom", "deadline": 30, "seed": 9,
            "swarm": {"topology": {"custom_graph": {"1": [2, 3]}}, "chunk": {"num_chunks": 2}},
            "task": {"epochs": 2},
        }
    )  # fmt: skip
    config = description.peer_config(fleet, "run-1", "/ip4/127.0.0.1/tcp/1/p2p/Qm" + "Q" * 44)
    assert (config.federate.client_num, config.federate.total_round_num) == (3, 3)
    assert (config.bittorrent.timeout, config.chunk.num_chunks, config.task.epochs) == (30, 2, 2)
    assert config.topology.custom_graph == {1: [2, 3]}
    assert (config.swarm.name, config.swarm.seed) == ("run-1", 9)
    assert len(config.network.bootstrap) == 1


def test_a_small_fleet_has_fewer_connections() -> None:
    fleet = from_mapping({**PHONE, "connections": 8})
    assert description.peer_config(fleet, "two").topology.connections == 1


WRONG: list[tuple[dict[str, Any], str]] = [
    ({}, "devices is missing"),
    ({"devices": {}}, "devices is missing"),
    ({"devices": 3}, "devices must be a table"),
    ({"devices": {"iot": 1}}, "devices.iot is neither a device of the package .*iot_device"),
    ({"devices": {"iot_device": -1}}, "devices.iot_device is -1"),
    ({"devices": {"iot_device": 0}}, "devices must be from 1"),
    ({"devices": {"iot_device": True}}, "devices.iot_device must be a share"),
    ({"devices": {"iot_device": "50 %"}, "peers": 3}, "devices add up to 50 %"),
    ({"devices": {"iot_device": "100 %"}}, "peers is missing"),
    ({"devices": {"iot_device": 2}, "peers": 3}, "but peers is 3: leave peers out"),
    ({**PHONE, "peer": 3}, r"peer is not a key; did you mean peers\?$"),
    ({**PHONE, "seed": 1.5}, "seed must be a whole number"),
    ({**PHONE, "name": "a b"}, "name is 'a b'"),
    ({**PHONE, "name": True}, "name must be a text in quotes"),
    ({**PHONE, "backend": "dokcer"}, r"backend may not be 'dokcer': did you mean docker\?$"),
    ({**PHONE, "topology": "cube"}, "use star, ring, mesh, tree, full, groups or custom"),
    ({**PHONE, "network_simulation": 1}, "network_simulation must be true or false"),
    ({**PHONE, "deadline": "3 parsec"}, "deadline has the unit 'parsec': units of a time are"),
    ({**PHONE, "deadline": math.nan}, "deadline must be a time such as '20 ms'"),
    ({**PHONE, "deadline": 0}, "deadline is 0: it must be from 100 ms"),
    ({**PHONE, "tolerance": "-1 %"}, "tolerance must be a share"),
    ({**PHONE, "congestion": "a;b"}, "congestion must be a name such as 'cubic'"),
    ({**PHONE, "faults": [3]}, r"faults must be tables, each begun by \[\[faults\]\]"),
    ({**PHONE, "swarm": {"bittorent": {}}}, "swarm.bittorent is not a key; did you mean bittorr"),
    ({**PHONE, "swarm": {"chunk": {"num_chunk": 2}}}, "swarm.chunk.num_chunk is not a key"),
    ({**PHONE, "swarm": {"chunk": {"num_chunks": 0}}}, "swarm.chunk.num_chunks is 0"),
    ({**PHONE, "swarm": {"federate": {"client_num": 3}}}, "set peers at the top of the file"),
    ({**PHONE, "swarm": {"storage": {"run_dir": "x"}}}, "it differs from peer to peer"),
    ({**PHONE, "task": {"recipe": "digit"}}, r"task.recipe 'digit' is not known"),
    ({**PHONE, "task": {"part": 1}}, "task.part cannot be set in a fleet's file"),
    ({**PHONE, "profiles": {"a": 3}}, "profiles.a must be a table"),
    ({**PHONE, "profiles": {"a": {"uplink": 3}}}, "profiles.a.uplink is not a key"),
    ({**PHONE, "profiles": {"a": {"loss": 1.0}}}, "profiles.a.loss is 1.0: it must be from 0 %"),
    ({**PHONE, "profiles": {"a": {"up": 10}}}, "profiles.a.up is 10: it must be from 1 kbit"),
    ({**PHONE, "profiles": {"a": {"memory": "2 Gbit"}}}, "profiles.a.memory has the unit 'Gbit'"),
    ({**PHONE, "profiles": {"a": {"like": "iott_device"}}}, "did you mean iot_device"),
    (
        {**PHONE, "profiles": {"a": {"like": "a"}}},
        "profiles.a.like is 'a', which is itself based on a",
    ),
    ({**PHONE, "profiles": {"a": {"like": "b"}, "b": {"like": "a"}}}, "which is itself based on b"),
]


@pytest.mark.parametrize(("data", "words"), WRONG, ids=[words for _, words in WRONG])
def test_a_mistake_is_one_sentence_that_names_its_key(data: dict[str, Any], words: str) -> None:
    with pytest.raises(DescriptionError, match=words) as caught:
        from_mapping(data)
    assert str(caught.value)[-1] in ".?"
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"devices = ", "not valid TOML"),
        (b"\xff", "is not in UTF-8"),
        (b"\n", "is empty"),
        (b"peer = 1", "peer is not"),
    ],
)
def test_an_error_names_the_file(tmp_path: Path, content: bytes, words: str) -> None:
    file = tmp_path / "mine.toml"
    file.write_bytes(content)
    with pytest.raises(DescriptionError, match=words) as caught:
        description.load(file)
    assert str(caught.value).startswith(str(file))
    with pytest.raises(DescriptionError, match="No such file"):
        description.load(tmp_path / "none.toml")


def test_a_fleet_without_a_name_gets_that_of_its_file(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text("devices = { raspberry_pi = 2 }\n")
    assert description.load(file).name == "mine"


def test_there_is_no_device_for_an_unknown_number() -> None:
    fleet: Fleet = from_mapping(PHONE)
    with pytest.raises(IndexError):
        fleet.device(3)
