"""Violations add up, bans grow and end, points expire, and the table is limited."""

import pytest

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.reputation import (
    ALTERED_BLOCK,
    EQUIVOCATION,
    FALSE_HAVE,
    FIRST_BAN,
    HALF_LIFE,
    MAX_BAN,
    MAX_OFFENDERS,
    PROTOCOL_VIOLATION,
    Reputation,
)

B = PeerId("b")


def ban(reputation: Reputation, weight: float, now: float, peer: PeerId = B) -> float:
    """Length in seconds of the ban that a violation leads to; 0 for none."""
    effects = reputation.report_violation(peer, weight, "nonsense", now)
    return next((effect.seconds for effect in effects if isinstance(effect, ev.Drop)), 0.0)


def test_each_violation_leads_to_a_longer_ban() -> None:
    reputation, now, seconds = Reputation(), 0.0, []
    for _ in range(8):
        seconds.append(ban(reputation, PROTOCOL_VIOLATION, now))
        assert reputation.banned_for(B, now + seconds[-1] / 2) == seconds[-1] / 2
        now += seconds[-1]
        assert reputation.banned_for(B, now) == 0
    assert seconds == [60, 120, 240, 480, 960, 1920, MAX_BAN, MAX_BAN]


@pytest.mark.parametrize(
    ("weight", "seconds"),
    [(PROTOCOL_VIOLATION, 60), (ALTERED_BLOCK, 480), (EQUIVOCATION, 0), (FALSE_HAVE, 0)],
)
def test_bans_depend_on_the_violation(weight: float, seconds: float) -> None:
    assert ban(Reputation(), weight, 0.0) == seconds


def test_minor_violations_add_up() -> None:
    reputation = Reputation()
    costs = [ban(reputation, FALSE_HAVE, 0.0) for _ in range(32)]
    assert costs == [0] * 31 + [FIRST_BAN]


def test_points_expire() -> None:
    reputation = Reputation()
    first = ban(reputation, PROTOCOL_VIOLATION, 0.0)
    soon = ban(reputation, PROTOCOL_VIOLATION, first)
    assert soon == 2 * FIRST_BAN
    # Points do not expire during a ban. Ten half-lives later hardly any are left.
    late = ban(reputation, PROTOCOL_VIOLATION, first + soon + 10 * HALF_LIFE)
    assert FIRST_BAN < late < 1.01 * FIRST_BAN


def test_violations_during_a_ban_only_close_the_connection() -> None:
    reputation = Reputation()
    assert ban(reputation, PROTOCOL_VIOLATION, 0.0) == FIRST_BAN
    (effect,) = reputation.report_violation(
        B, PROTOCOL_VIOLATION, "again", 10.0
    )  # without another event for the user
    assert effect == ev.Drop(B, "again", FIRST_BAN - 10)


def test_new_identities_do_not_displace_worse_offenders() -> None:
    reputation = Reputation()
    for now in (0.0, 60.0):
        ban(reputation, PROTOCOL_VIOLATION, now)
    for number in range(MAX_OFFENDERS + 100):
        ban(reputation, PROTOCOL_VIOLATION, 100.0, PeerId(f"stranger {number}"))
        assert len(reputation) <= MAX_OFFENDERS
    assert reputation.banned_for(B, 100.0) > 0
    assert len(list(reputation.bans(100.0))) == MAX_OFFENDERS


def test_expired_entries_are_removed_first() -> None:
    reputation = Reputation()
    for number in range(MAX_OFFENDERS):
        ban(reputation, PROTOCOL_VIOLATION, 0.0, PeerId(f"stranger {number}"))
    ban(reputation, PROTOCOL_VIOLATION, 10 * HALF_LIFE)
    assert len(reputation) == 1
