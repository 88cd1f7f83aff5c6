"""The real timers of circuits and hole punching, on virtual time.

The tests between sites widen them, so that a busy machine does not end a circuit too soon.
"""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import trio

from p2pfl_torrent.overlay.connection_path import ConnectionPath
from p2pfl_torrent.overlay.libp2p_messages import MESSAGE_TIMEOUT, decode_addresses
from p2pfl_torrent.overlay.reach import circuits, hole_punching

RELAY = "relay"


class Connection:
    """A circuit, or the connection to a relay that answers a ping after ``delay`` seconds."""

    def __init__(self, delay: float | None = None) -> None:
        self.is_closed = False
        self._delay = delay
        self._answers: list[float] = []

    @property
    def num_received(self) -> int:
        return sum(due <= trio.current_time() for due in self._answers)

    def ping(self) -> None:
        if self._delay is not None:
            self._answers.append(trio.current_time() + self._delay)

    def close_now(self) -> None:
        self.is_closed = True


def some_circuits() -> circuits.Circuits:
    async def close(connection: Connection) -> None:
        connection.close_now()

    network = SimpleNamespace(close_connection=close)
    host = SimpleNamespace(network=network, relays_in_use=lambda: {RELAY})
    return circuits.Circuits(host, {RELAY: ()}, None)


@pytest.mark.parametrize("used_until", [0, 60])
async def test_a_circuit_is_closed_five_seconds_after_its_last_use(
    used_until: float, autojump_clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuits, "is_in_use", lambda _: trio.current_time() <= used_until)
    await some_circuits()._close_when_unused(Connection())
    assert trio.current_time() == used_until + 5


async def test_a_silent_relay_gets_twice_as_long_each_time_up_to_24_seconds(autojump_clock) -> None:
    ours, waited = some_circuits(), []
    for _ in range(5):
        began, connection = trio.current_time(), Connection()
        ours._watched.add(connection)
        await ours._close_when_silent(RELAY, connection)
        waited.append(trio.current_time() - began)
    assert waited == [3, 6, 12, 24, 24]


async def test_a_relay_that_answers_within_two_seconds_is_kept(autojump_clock) -> None:
    ours, connection = some_circuits(), Connection(delay=2)
    ours._watched.add(connection)
    with trio.move_on_after(120):
        await ours._close_when_silent(RELAY, connection)
    assert not connection.is_closed


@pytest.mark.parametrize(("delay", "is_offered"), [(2.9, True), (60, False)])
async def test_an_offer_waits_three_seconds_for_the_public_address(
    delay: float, is_offered: bool, autojump_clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def public_endpoint(*_: object) -> tuple[str, int]:
        await trio.sleep(delay)
        return "198.18.0.7", 4001

    monkeypatch.setattr(hole_punching._Attempt, "_public_endpoint", public_endpoint)
    path = ConnectionPath(remote=("127.0.0.1", 4001), local=("127.0.0.1", 4002))
    with ExitStack() as resources:
        host = SimpleNamespace(path_to=lambda _: path)
        offer = await hole_punching._Attempt(host, RELAY, resources).offer()
    assert trio.current_time() == min(delay, 3)
    assert ("/ip4/198.18.0.7/tcp/4001" in decode_addresses(offer.ObsAddrs)) == is_offered


def test_an_offer_is_made_before_its_circuit_is_closed_or_given_up() -> None:
    idle = hole_punching.OBSERVE_TIMEOUT + circuits.CHECK_INTERVAL  # no stream is open meanwhile
    assert idle < min(circuits.UNUSED_TIMEOUT, MESSAGE_TIMEOUT)
