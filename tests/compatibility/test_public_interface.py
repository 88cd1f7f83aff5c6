"""All released names still exist; ``scripts/public_interface.py`` adds new ones to the list."""

from __future__ import annotations

import pytest

from scripts.public_interface import QUICK, broken, released, results


@pytest.mark.parametrize("section", QUICK)
def test_released_names_have_not_changed(section: str, monkeypatch) -> None:
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)  # some defaults follow it
    assert not broken(released()[section], dict(QUICK[section]()))


@pytest.mark.slow
@pytest.mark.timeout(600)  # a demo and a fleet, one after the other
def test_commands_write_the_keys_that_were_released() -> None:
    assert not broken(released()["results of commands"], dict(results()))


@pytest.mark.parametrize(
    ("current", "sentence"),
    [
        ({}, "join was released but no longer exists."),
        ({"join": "flag"}, "join was released as 'command' and is now 'flag'."),
        (
            {"join": "command", "join (argument 1)": "required"},
            "join (argument 1) is new and required, so existing calls fail.",
        ),
    ],
)
def test_an_incompatible_change_is_described(current: dict[str, str], sentence: str) -> None:
    assert broken({"join": "command"}, current) == [sentence]


def test_a_required_argument_may_get_a_default_but_not_move() -> None:
    released = {"f(x)": "required, argument 1"}
    assert not broken(released, {"f(x)": "default None, argument 1"})
    assert broken(released, {"f(x)": "default None, by name"})


def test_optional_additions_are_compatible() -> None:
    assert not broken({"join": "command"}, {"join": "command", "join (--new)": "optional"})
