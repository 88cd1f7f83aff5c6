"""The bytes of docs/specs/seals.md, the succession, and the limits on what a peer keeps."""

import json
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.seals.forks import supporters
from p2pfl_torrent.core.seals.known_seals import NEAR_ROUNDS, KnownSeals
from p2pfl_torrent.core.seals.seal import NamedUpdate, decode_seal, make_seal, sign_seal
from p2pfl_torrent.core.seals.succession import deciders
from p2pfl_torrent.overlay import identity
from simulation.simulated_network import sign_as, verify

VECTORS = json.loads((Path(__file__).parents[2] / "vectors" / "seal.json").read_bytes())
SWARM = bytes.fromhex(VECTORS["swarm"])


def seal_of(round, decider, owners, previous=None):
    named = [NamedUpdate(owner, owner.encode() * 32) for owner in owners]
    seal = make_seal(
        round=round,
        previous=previous,
        start=bytes(32),
        decider=decider,
        reason="deadline",
        updates=named,
    )
    return sign_seal(seal, SWARM, sign_as(decider))


@pytest.mark.parametrize("case", VECTORS["seals"], ids=lambda case: case["name"])
def test_a_seal_keeps_its_bytes(case):
    signed = decode_seal(bytes.fromhex(case["wire"]), SWARM, identity.verify)
    assert signed.id.hex() == case["id"]
    assert signed.seal.last_rounds() == case["last_rounds"]
    key = identity.Identity.ephemeral(bytes.fromhex(VECTORS["key"]))
    assert sign_seal(signed.seal, SWARM, key.sign) == signed
    order = deciders(sorted(case["succession"]), signed.round + 1, signed.seal)
    assert order == case["succession"]


def test_a_seal_alone_shows_who_has_counted_in_the_round_before():
    first = seal_of(1, "a", "abc")
    second = seal_of(2, "b", "bcd", first)
    assert second.seal.earlier_owners() == set("abc")
    assert seal_of(3, "c", "ab", second).seal.earlier_owners() == set("bcd")
    assert not seal_of(2, "c", "bcd").seal.has_result_of(second.seal)


def changed(**fields):
    seal = msgspec.structs.replace(seal_of(2, "a", "ab").seal, **fields)
    return sign_seal(seal, SWARM, sign_as("a")).wire


INVALID = {
    "wrong signature": changed(decider="b"),
    "twice": changed(updates=2 * (NamedUpdate("a", bytes(32)),)),
    "out of order": changed(updates=(NamedUpdate("b", bytes(32)), NamedUpdate("a", bytes(32)))),
    "not over": changed(absent=(("c", 2),)),
    "canonical": changed().replace(b"\x99\x02", b"\x99\xcc\x02", 1),
    "do not match": changed(manifests=(bytes(32),), averages=(1, 2)),
    "seal": changed(round=0),
}


@pytest.mark.parametrize("words", INVALID)
def test_an_invalid_seal_is_refused(words):
    with pytest.raises(RemoteProtocolError, match=words):
        decode_seal(INVALID[words], SWARM, verify)


def test_a_seal_of_another_swarm_is_refused():
    assert decode_seal(changed(), SWARM, verify).round == 2
    with pytest.raises(RemoteProtocolError, match="wrong signature"):
        decode_seal(changed(), bytes(32), verify)


def test_members_that_were_on_time_take_turns_and_none_decides_twice_in_a_row():
    chosen, previous = ["a"], seal_of(1, "a", "abc")
    for round in range(2, 200):
        order = deciders("abcd", round, previous.seal)
        assert order[2:] == ["d", chosen[-1]]
        chosen.append(order[0])
        previous = seal_of(round, order[0], "abc", previous)
    assert min(Counter(chosen).values()) > 50


def test_a_long_chain_of_one_member_has_one_supporter():
    alone = fork = seal_of(1, "a", "abc")
    for round in range(2, 20):
        alone = seal_of(round, "a", "a", alone)
    one, two = alone.seal.last_rounds(), seal_of(2, "b", "bc", fork).seal.last_rounds()
    assert (supporters(one, two), supporters(two, one)) == ({"a"}, {"b", "c"})


def test_one_member_can_neither_fill_a_peer_nor_displace_other_seals():
    known = KnownSeals()
    known.begin_round(5)
    honest = seal_of(5, "b", "ab")
    assert known.add(honest)
    for round in range(1, 1000):
        known.add(seal_of(round, "a", "a"))
        assert not known.add(seal_of(round, "a", "ab"))
    assert len(list(known)) <= 3 * NEAR_ROUNDS + 3
    assert honest.wire in known
