import io
import threading

import pytest

from p2pfl_torrent.cli.live_view import LiveView
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import Joined, Left, PeerEvent
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.display import Display, create_console

ME = PeerId("12D3KooWme")


class Source:
    """Returns the events in ``waiting``, and sets ``asked`` when it does."""

    def __init__(self) -> None:
        self.waiting: list[PeerEvent] = []
        self.asked = threading.Event()

    def drain(self) -> list[PeerEvent]:
        found, self.waiting = self.waiting, []
        self.asked.set()
        return found


def following(stream: io.StringIO, source: Source) -> LiveView:
    swarm = LiveRun("digits", "mesh", 2, ["part 1/2"])
    return LiveView(Display(swarm, create_console(stream)), "part 1/2", source, lambda: None)


@pytest.mark.thorough
def test_events_are_printed_during_the_block_and_at_its_end() -> None:
    stream, source = io.StringIO(), Source()
    source.waiting.append(Joined("ab" * 32, ME, 0, 1))
    with following(stream, source):
        assert source.asked.wait(10)
        source.waiting.append(Left("finished"))
    lines = stream.getvalue().splitlines()
    assert lines == [
        "joined swarm abababab with 1 member as 12D3KooWme",
        "has finished",
    ]


def test_an_error_of_the_peer_is_not_printed() -> None:
    stream, source = io.StringIO(), Source()
    source.waiting.append(Left("The disk is full."))
    display = Display(LiveRun("digits", "mesh", 2, ["part 1/2"]), create_console(stream))
    with LiveView(display, "part 1/2", source, lambda: None):
        pass
    assert stream.getvalue() == ""
    assert display.run.peers["part 1/2"].phase == "left"


class Gone(io.StringIO):
    def write(self, text: str) -> int:
        raise BrokenPipeError


@pytest.mark.thorough
def test_a_closed_output_is_an_error_only_after_the_block() -> None:
    source = Source()
    source.waiting.append(Left("finished"))
    reached = False
    with pytest.raises(BrokenPipeError), following(Gone(), source):
        assert source.asked.wait(10)
        reached = True
    assert reached


def test_an_error_in_the_block_takes_precedence_over_one_of_the_view() -> None:
    source = Source()
    source.waiting.append(Left("finished"))
    with pytest.raises(KeyboardInterrupt), following(Gone(), source):
        raise KeyboardInterrupt
