"""The rounds of a central server, beside what the rates of the links allow."""

import pytest

from testnet.plans.plan import LinkShape
from testnet.virtual.central_rounds import Client, play_rounds
from testnet.virtual.links import HEADERS, PAYLOAD

SIZE = 500_000
RATE = 8 * SIZE * (1 + HEADERS / PAYLOAD)  # carries a model in a second


def test_a_round_waits_for_the_last_upload():
    clients = [Client(LinkShape(RATE / 4, RATE / 2), [1, 1]), Client(LinkShape(RATE, RATE), [1, 9])]
    first, second = play_rounds(LinkShape(), clients, SIZE, 1, sends_start=False)
    assert first == pytest.approx([1 + 4 + 2, 1 + 4 + 1], rel=0.01)
    assert second == pytest.approx([6 + 9 + 1 + 2, 6 + 9 + 1 + 1], rel=0.01)


def test_the_clients_share_the_link_of_the_server():
    clients = [Client(LinkShape(), [0])] * 3
    [ends] = play_rounds(LinkShape(RATE, 3 * RATE), clients, SIZE, 1, sends_start=False)
    assert ends == pytest.approx([1 + 3] * 3, rel=0.02)


def test_the_clock_starts_when_the_first_client_has_the_start_weights():
    clients = [Client(LinkShape(down=RATE), [0]), Client(LinkShape(down=RATE / 5), [0])]
    [ends] = play_rounds(LinkShape(), clients, SIZE, 1, sends_start=True)
    assert ends == pytest.approx([4 + 1, 4 + 5], rel=0.02)  # acknowledgements use the links too
