"""Descriptions of events, and formatted numbers."""

import pytest

from p2pfl_torrent import MemberChanged
from p2pfl_torrent.core.user_events import ImportanceSwitched
from p2pfl_torrent.runlog.history.event_text import describe_event
from p2pfl_torrent.statistics import RoundFinished
from p2pfl_torrent.wording import printable, rate, short_id, size
from tests.runlog.view.swarms import owners, report


def test_a_switch_of_the_importance_method_is_described() -> None:
    text = describe_event(ImportanceSwitched(4, "fisher", "the loss hardly falls"), short_id)
    assert text == "ranks chunks by fisher from round 4: the loss hardly falls"


def test_the_view_shows_the_line_of_a_report() -> None:
    short = report(1, owners=owners("complete", "absent"), expected=2, total_rounds=3)
    shown = describe_event(RoundFinished(short), short_id)
    assert shown == str(short).replace("round 1/3  ", "round 1 finished: ")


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
