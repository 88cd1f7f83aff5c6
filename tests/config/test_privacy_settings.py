"""Which settings secure sums accept, and the terms that follow from them."""

from typing import Any

import pytest

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.config import explain_differences, privacy_warnings
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.routes.reduce.duties import is_linear
from p2pfl_torrent.core.terms.genesis import Terms, decode_terms, encode_terms

SPEC = ModelSpec((TensorSpec("w", "F32", (100,)),))
PEERS = [f"12D3KooW{'a' * (n % 40)}{'bc'[n // 40] * (44 - n % 40)}" for n in range(49)]


def secure(members: int = 10, **values: Any) -> PeerConfig:
    common = {
        "federate__mode": "reduce",
        "federate__secure_sums": True,
        "federate__secure_absent": -1,
        "federate__client_num": members,
        "topology__type": "full",
        "security__admission": "allowlist",
        "security__allow": PEERS[:members],
    }
    return PeerConfig().with_values(**{**common, **values})


def terms_of(config: PeerConfig) -> Terms:
    return swarm_terms(config, SPEC)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"federate__mode": "swarm"}, "federate.mode: reduce"),
        ({"security__admission": "open", "security__allow": []}, "list them in security.allow"),
        ({"security__authorities": PEERS[:1]}, "without security.authorities"),
        ({"federate__aggregator": "fedmedian"}, "fedmedian needs each member's own values"),
        ({"federate__clip_norm": 3}, "federate.clip_norm needs"),
        ({"federate__importance_weighting": True}, "importance_weighting needs"),
        ({"chunk__zstd_level": 3}, "chunk.zstd_level"),
        ({"chunk__compression": "int8"}, "chunk.compression"),
        ({"chunk__num_chunks": 2000}, "at most 1024"),
        ({"members": 2}, "3 to 48 members"),
        ({"members": 49}, "3 to 48 members"),
        ({"federate__secure_absent": 5}, "make it 4 or less"),
        ({"members": 3, "federate__secure_absent": 1}, "make it 0 or less"),
        ({"federate__client_num": 6}, "needs 7 of the 10 members"),
        ({"privacy__conspirators": 4}, "withstand 3"),
        ({"federate__max_num_samples": 2**31}, "at most 429496729"),
    ],
)
def test_settings_that_do_not_fit_are_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        secure(**values)


@pytest.mark.parametrize(("absent", "needed"), [(-1, 7), (0, 10), (4, 6)])
def test_rounds_wait_for_as_many_members_as_a_sum_needs(absent: int, needed: int) -> None:
    terms = terms_of(secure(federate__secure_absent=absent))
    assert terms.secure_sums is not None
    assert terms.secure_sums.needed == terms.rounds.min_members == needed
    assert decode_terms(encode_terms(terms)) == terms


def test_owners_give_no_sums_of_their_own_update() -> None:
    for config in (secure(federate__secure_sums=False), secure()):
        has_sums = is_linear(terms_of(config), plan_layout(config, SPEC))
        assert has_sums != config.federate.secure_sums


def test_noise_is_shared_among_the_fewest_honest_owners_and_is_never_cut() -> None:
    noisy = {"privacy__clip_norm": 1, "privacy__noise_multiplier": 2, "privacy__conspirators": 3}
    terms = terms_of(secure(**noisy))
    assert terms.privacy is not None
    assert terms.secure_sums is not None
    assert (terms.privacy.noise_shares, terms.privacy.deviation) == (4, 1.0)
    assert terms.secure_sums.range == 10.0
    alone = terms_of(secure(**noisy, federate__secure_sums=False)).privacy
    assert alone is not None
    assert alone.deviation == 2.0


def test_a_difference_names_the_key() -> None:
    text = explain_differences(terms_of(secure()), terms_of(secure(federate__secure_range=5)))
    assert text == "federate.secure_range is 100000.0 here and 5.0 there"


def test_only_groups_that_two_members_can_read_get_a_warning() -> None:
    texts = {members: " ".join(privacy_warnings(secure(members))) for members in (3, 4, 5, 7, 48)}
    warned = [members for members, text in texts.items() if "two members together" in text]
    assert warned == [3, 4]


def test_noise_without_a_state_directory_gets_a_warning() -> None:
    clipped = PeerConfig().with_values(privacy__clip_norm=1)
    noisy = clipped.with_values(privacy__noise_multiplier=1)
    assert ["set state_dir" in text for text in privacy_warnings(noisy)] == [True]
    assert not list(privacy_warnings(noisy.with_values(storage__state_dir="state")))
    assert not list(privacy_warnings(clipped))


def test_nobody_is_advised_to_lower_a_secure_absent_of_zero() -> None:
    [warning] = privacy_warnings(secure(3, federate__secure_absent=0))
    with pytest.raises(ConfigError, match="withstand 1") as error:
        secure(3, federate__secure_absent=0, privacy__conspirators=2)
    assert "secure_absent" not in f"{warning} {error.value}"
