"""Reports name the members that a round lacked."""

from p2pfl_torrent.core.exchange.attendance import Absentees, Attendance
from p2pfl_torrent.core.peers import PeerId
from tests.core.swarm_world import World, terms

A, B, C, D = map(PeerId, "abcd")
NOBODY: frozenset[PeerId] = frozenset()


def attendance(
    client_num: int,
    *,
    live: dict[PeerId, int],
    dead: frozenset[PeerId] = NOBODY,
    left: frozenset[PeerId] = NOBODY,
    revoked: frozenset[PeerId] = NOBODY,
) -> Attendance:
    """A swarm in whose first round all four were members, and its members in the second."""
    result = Attendance(client_num)
    everybody = dict.fromkeys((A, B, C, D), 1)
    result.update(everybody, 1, dead=NOBODY, left=NOBODY, revoked=NOBODY)
    result.update(live, 2, dead=dead, left=left, revoked=revoked)
    return result


def test_a_member_that_was_cut_off_is_absent() -> None:
    missed = attendance(4, live={A: 1, B: 1, C: 1}, dead=frozenset({D})).close_round((A, B, C))
    assert missed == Absentees(absent=(D,), expected=4)


def test_a_member_that_is_back_for_the_next_round_only_is_absent() -> None:
    missed = attendance(4, live={A: 1, B: 1, C: 1, D: 3}).close_round((A, B, C))
    assert missed == Absentees(absent=(D,), expected=4)


def test_a_member_that_said_goodbye_is_expected_until_others_replace_it() -> None:
    left = frozenset({D})
    missed = attendance(4, live={A: 1, B: 1, C: 1}, left=left).close_round((A, B, C))
    assert missed == Absentees(left=(D,), expected=4)
    missed = attendance(3, live={A: 1, B: 1, C: 1}, left=left).close_round((A, B, C))
    assert missed == Absentees(expected=3)


def test_a_member_that_left_after_its_update_was_merged_is_not_missed() -> None:
    missed = attendance(4, live={A: 1, B: 1, C: 1}, left=frozenset({D})).close_round((A, B, C, D))
    assert missed == Absentees(expected=4)


def test_a_member_whose_access_was_revoked_is_not_expected() -> None:
    gone = frozenset({D})
    missed = attendance(4, live={A: 1, B: 1, C: 1}, dead=gone, revoked=gone).close_round((A, B, C))
    assert missed == Absentees(expected=3)


def test_members_that_never_came_are_a_number() -> None:
    missed = attendance(6, live=dict.fromkeys((A, B, C, D), 1)).close_round((A, B, C, D))
    assert missed == Absentees(never_joined=2, expected=6)


def test_a_newcomer_is_not_expected_before_its_first_round() -> None:
    late = Attendance(2)
    late.update({A: 1, B: 1, C: 3}, 2, dead=NOBODY, left=NOBODY, revoked=NOBODY)
    assert late.close_round((A, B)) == Absentees(expected=2)


def test_a_round_is_closed_with_the_names_of_those_that_it_lacked() -> None:
    world = World("abcd", terms=terms(client_num=5), mode="swarm")
    world.play()
    world.kill("d")
    world.members("abc", dead="d")
    world.play(2, "abc")
    assert world["a"].closed[1].absentees == Absentees(never_joined=1, expected=5)
    assert world["a"].closed[2].absentees == Absentees(absent=(D,), never_joined=1, expected=5)


def test_a_peer_that_is_cut_off_during_a_round_closes_it_alone() -> None:
    world = World("ab", mode="swarm")
    world.begin(1)
    world.publish("a")
    world.kill("b")
    world.members("a", dead="b")
    world.run_until(lambda: 1 in world["a"].closed)
    close = world["a"].closed[1]
    assert (close.closed_by, close.completeness) == ("alone", 0.0)
    assert close.absentees.absent == (B,)
