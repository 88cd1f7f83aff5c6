"""One message names all unknown keys, and guesses only where a known key is close."""

import pytest

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.config.unknown_keys import MAX_LISTED

FOREIGN_FILE = """
dataloader: {batch_size: 32, shuffle: true}
criterion: {type: CrossEntropyLoss}
federate: {client_num: five, make_global_eval: true, total_rounds: 3}
network.listen.port: 1
outdir: exp
"""


def refusal(keys):
    with pytest.raises(ConfigError) as refused:
        PeerConfig.from_mapping(keys)
    return str(refused.value)


def test_a_file_of_another_project_is_refused_once_for_all_its_keys(tmp_path):
    file = tmp_path / "swarm.yaml"
    file.write_text(FOREIGN_FILE)
    with pytest.raises(ConfigError) as refused:
        PeerConfig.load(file)
    assert str(refused.value) == (
        f"{file}: dataloader, criterion, federate.make_global_eval, federate.total_rounds (did you "
        "mean federate.total_round_num?), network.listen.port (give network.listen its whole "
        "value) and outdir are not keys: correct or remove them; see "
        "docs/reference/configuration.md."
    )


def test_a_key_that_is_written_in_two_ways_is_named_once():
    assert refusal({"chunk.size": 1, "chunk": {"size": 2}}).startswith("chunk.size is not a key")


def test_the_list_has_a_limit():
    message = refusal({f"key{number}": 1 for number in range(MAX_LISTED + 2000)})
    assert f"key{MAX_LISTED - 1} and 2,000 more are not keys" in message


@pytest.mark.parametrize(
    "key", ["model", "num_samples", "warmup", "federate.method", "bittorrent.enable_compression"]
)
def test_a_key_with_another_meaning_gets_no_guess(key):
    assert refusal({key: 1}) == f"{key} is not a key; see docs/reference/configuration.md."


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("topology.tpye", "topology.type"),
        ("federate_client_num", "peers"),
        ("federate.compresion", "chunk.compression"),
        ("batch_size", "task.batch_size"),
    ],
)
def test_a_close_key_is_guessed(key, meant):
    assert refusal({key: 1}) == f"{key} is not a key; did you mean {meant}?"


def test_flowers_least_number_of_updates_is_answered_with_the_quorum():
    with pytest.raises(ConfigError, match=r"federate\.quorum, the share .* federate\.min_members"):
        PeerConfig.from_mapping({"federate": {"min_fit_clients": 3}})
