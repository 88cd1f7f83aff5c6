"""Descriptions of events, and formatted numbers."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfl_torrent import MemberChanged
from p2pfl_torrent.core.user_events import ImportanceSwitched
from p2pfl_torrent.fleetlog.run_history import short_id
from p2pfl_torrent.progress.event_text import describe_event, describe_round
from p2pfl_torrent.wording import printable, rate, size
from tests.progress.swarms import owners, report


def test_a_switch_of_the_importance_method_is_described() -> None:
    text = describe_event(ImportanceSwitched(4, "fisher", "the loss hardly falls"), short_id)
    assert text == "ranks chunks by fisher from round 4: the loss hardly falls"


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"completeness": 0.5, "viable": True}, "50% complete and viable, "),
        ({"completeness": 0.5}, "50% complete and not viable, "),
        ({"doubtful": True}, "0.400, too few updates for the aggregator's guarantee, "),
        ({"completeness": 1.0, "viable": True}, "arrived, accuracy 0.712 -> 0.935, loss 0.900"),
        ({"completeness": 0.0, "late": True}, "0% complete, "),
    ],
)
def test_problems_of_a_round_are_described(values: dict[str, Any], expected: str) -> None:
    assert expected in describe_round(report(1, **values), short_id)


def test_chunks_without_any_update_are_counted() -> None:
    assert "chunks without any update: 3, " in describe_round(report(1, untouched=3), short_id)
    assert "without" not in describe_round(report(1), short_id)


def test_members_without_a_merged_update_are_named() -> None:
    text = describe_round(
        report(1, owners=owners("complete", "absent", "partial"), expected=4), short_id
    )
    assert "finished: 2 of 4 counted (without ..BBBBBB and 1 that never joined), accuracy" in text
    everybody = owners("complete", "complete", "late")
    assert "counted" not in describe_round(report(1, owners=everybody, expected=3), short_id)


def test_a_round_without_other_updates_is_described() -> None:
    own = owners("complete", "absent")
    text = describe_round(report(1, closed_by="alone", owners=own, completeness=0.0), short_id)
    assert text.startswith(
        "round 1 finished: all other members left, no other member's update arrived, accuracy"
    )
    assert "complete" not in text


def test_control_characters_are_escaped() -> None:
    assert printable("\x1b[2Jwiped\r\n\u202eon") == "\\x1b[2Jwiped\\r\\n\\u202eon"
    assert printable("Zoë [bold]") == "Zoë [bold]"


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (99_949, "99.9 kB"), (99_960, "100 kB"),
     (999_600, "1.0 MB"), (23_500_000, "23.5 MB"), (5e12, "5.0 TB")],
)  # fmt: skip
def test_sizes(count: float, text: str) -> None:
    assert size(count) == text


def test_a_very_low_rate_is_a_dash() -> None:
    assert rate(0.0) == rate(99.0) == "-"
    assert rate(2_000_000) == "2.0 MB/s"


def test_a_revocation_is_not_described_as_a_crash() -> None:
    revoked = MemberChanged("b", "dead", is_revoked=True)
    assert describe_event(revoked, str) == "b was revoked, or its invitation has ended"
