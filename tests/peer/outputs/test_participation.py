"""What the count at the end of a run reads from the record."""

from types import SimpleNamespace

import pytest

from p2pfl_torrent.core.record.entries import Entry, Signature, SignedEntry
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.peer.outputs.participation import RoundCounts, participation
from p2pfl_torrent.runlog.history.event_text import describe_event

COMMON, OWN, TAKEN = "common", "own", "taken"


def count(rounds, dead=(), expected=3, *, has_groups=False, last_members="abc", final=""):
    """Each round has entries of (signers, model, counted); the sites are a, b and c.

    Args:
        final: the model that has won. If there is one, each model descends from its namesake.
    """
    record = Record(b"swarm")
    for round, entries in enumerate(rounds, 1):
        for signers, model, counted in entries:
            result = (COMMON if model == TAKEN else model).encode().ljust(32)
            start = b"" if model == TAKEN else result if final else bytes(32)
            entry = Entry(round, start, result, result, tuple(counted), ())
            record.add(SignedEntry(entry, tuple(Signature(each, "", b"") for each in signers)))
    life = SimpleNamespace(
        round=len(rounds) + 1,
        base_hash=final.encode().ljust(32),
        last_members=last_members,
        has_common_model=True,
        machine=SimpleNamespace(sealing=None),
        membership=SimpleNamespace(
            member_table=[SimpleNamespace(peer=each, joined_round=1) for each in "abc"],
            dead=lambda: frozenset(dead),
            revoked=frozenset,
        ),
        round_terms=SimpleNamespace(is_set=lambda key: True, client_num=expected),
    )
    return next(
        participation(life, RoundCounts(record, is_shared=True, has_groups=has_groups), (), ())
    )


@pytest.mark.parametrize(
    ("entries", "from_other_model", "cut_off"),
    [
        pytest.param([("abc", COMMON, "abc")], {}, {}, id="undisturbed"),
        pytest.param([("ab", COMMON, "abc"), ("c", OWN, "ac")], {"c": 2}, {}, id="slow downlink"),
        pytest.param([("ab", COMMON, "ab"), ("c", OWN, "c")], {"c": 2}, {"c": 3}, id="no link"),
        pytest.param([("ab", COMMON, "ab"), ("c", TAKEN, "")], {}, {}, id="slow training"),
        pytest.param([("a", COMMON, "ab"), ("b", OWN, "ab")], {"a": 2, "b": 2}, {}, id="a tie"),
    ],
)
def test_three_like_rounds(entries, from_other_model, cut_off):
    event = count([entries] * 3)
    assert (event.from_other_model, event.cut_off, event.silent) == (from_other_model, cut_off, {})
    assert bool(event.advice) == bool(from_other_model)


def test_a_site_whose_model_has_won_is_not_blamed_although_more_had_another():
    event = count([[("ab", OWN, "ab"), ("c", COMMON, "bc")]] * 3, final=COMMON)
    assert event.from_other_model == {"a": 2, "b": 2}


def test_a_site_that_was_alone_is_not_blamed_once_another_takes_its_model():
    event = count([[("ab", COMMON, "ab")], [("a", COMMON, ""), ("b", TAKEN, "")]])
    assert event.cut_off == {}


def test_a_lost_site_is_silent_from_the_round_after_its_last():
    event = count([[("abc", COMMON, "abc")], *[[("ab", COMMON, "ab")]] * 2], dead="c")
    assert event.silent == {"c": 2}


def test_a_site_that_never_joined_is_in_the_last_line():
    event = count([[("abc", COMMON, "abc")]] * 2, expected=4)
    assert describe_event(event, str) == "of 2 rounds, a, b and c counted in 2; 1 site never joined"


def test_a_site_that_failed_in_its_first_training_is_in_the_last_line():
    event = count([[("ab", COMMON, "ab")]] * 2, last_members="ab")
    assert describe_event(event, str) == "of 2 rounds, a and b counted in 2; c counted in 0"


def test_rounds_that_the_record_has_lost_are_not_shown_as_missed():
    whole = [("abc", COMMON, "abc")]
    event = count([whole, [], [("abc", TAKEN, "")], whole])
    assert describe_event(event, str) == (
        "of 4 rounds, every site counted in 2; this site's record lacks the other 2 rounds"
    )


def test_a_model_that_most_have_only_taken_over_says_nothing_about_its_round():
    event = count([[("abc", COMMON, "abc")], [("ab", TAKEN, ""), ("c", OWN, "c")]])
    assert (event.rounds, event.unknown, set(event.counted.values())) == (1, 1, {1})


@pytest.mark.parametrize(("has_groups", "of_c"), [(True, 1), (False, 0)])
def test_the_entries_of_one_model_add_up_only_with_groups(has_groups, of_c):
    event = count([[("ab", COMMON, "ab"), ("c", COMMON, "c")]], has_groups=has_groups)
    assert event.counted == {"a": 1, "b": 1, "c": of_c}
