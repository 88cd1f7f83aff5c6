"""How long a round stays open for the others' result."""

import pytest

from p2pfl_torrent.core.exchange.overtime import Overtime, closes_at

WAITS = {
    "nothing happens": ({}, 104),
    "pieces have arrived before": ({"piece_at": 90}, 104),
    "a piece has arrived since": ({"piece_at": 103}, 107),
    "a long deadline is no reason to idle": ({"extension": 300}, 104),
    "a holder never answers": ({"is_piece_requested": True}, 110),
    "a download goes on": ({"is_piece_requested": True, "piece_at": 130}, 140),
    "a long deadline has long pieces": ({"is_piece_requested": True, "extension": 30}, 130),
    "but none takes many minutes": ({"is_piece_requested": True, "extension": 1800}, 220),
    "a holder trickles": ({"is_piece_requested": True, "piece_at": 159, "limit": 160}, 160),
}


@pytest.mark.parametrize(("facts", "expected"), WAITS.values(), ids=WAITS)
def test_when_a_round_closes(facts, expected):
    assert closes_at(100, **facts) == expected


class Clock:
    began_at = 100.0

    def is_over(self, now):
        return now >= 130

    def extension(self):
        return 5


def test_overtime_ends_after_twice_the_round_whatever_a_holder_does():
    overtime = Overtime()
    for now in range(130, 191):
        overtime.piece_at = now
        assert overtime.poll(Clock(), now, now, is_piece_requested=True) == (now < 190)
    assert overtime.seconds(190) == 60


def test_an_idle_wait_is_neither_put_off_nor_reported_as_a_download():
    overtime = Overtime()
    for now in range(130, 135):
        assert overtime.poll(Clock(), now, now, is_piece_requested=False) == (now < 134)
    assert overtime.seconds(134) == 0
