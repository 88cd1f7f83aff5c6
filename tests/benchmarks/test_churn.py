"""The benchmark `churn`: which rounds a peer has to finish."""

from benchmarks.faults.churn import rounds_of_returning
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import Joined, RoundFinished, RoundStarted
from tests.runlog.view.swarms import report


def test_a_peer_need_not_finish_the_round_in_which_it_comes_back() -> None:
    joined = Joined("f" * 64, PeerId("me"), 0, 10)
    first, second, *after = (RoundStarted(number, "ab", 10) for number in (1, 2, 4, 5))
    before = [first, second, RoundFinished(report(1))]
    assert rounds_of_returning([joined, *before]) == set()
    assert rounds_of_returning([joined, *before, joined, *after]) == {2, 3, 4}


def test_a_peer_that_needs_more_than_two_rounds_to_come_back_is_not_excused() -> None:
    joined = Joined("f" * 64, PeerId("me"), 0, 10)
    events = [joined, RoundStarted(1, "ab", 10), joined, RoundStarted(6, "ab", 10)]
    assert rounds_of_returning(events) == {1, 2, 3}
