"""With nothing set, a site whose only partner stays away ends with an error, and loses nothing."""

import re
import shlex
import sys
import threading

import pytest
from safetensors.torch import load_file
from torch.optim import SGD

from p2pfl_torrent import PeerStoppedError
from p2pfl_torrent.cli import main
from p2pfl_torrent.peer.node.temporary_directories import directories
from p2pfl_torrent.peer.outputs import error_output
from tests.integrations.entry_points import ENTRY_POINTS, descend, federate, network, values
from tests.integrations.test_site import together
from tests.peer.swarms import TEST_TIMEOUT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning"),
    pytest.mark.filterwarnings("ignore:.*(configure_optimizers|many workers|LeafSpec)"),
]
SHORT_WAITS = {
    "federate__wait_timeout": 0.5,
    "federate__absence_timeout": 0,
    "bittorrent__linger": 0,
}


def left_alone(entry, last, **keys):
    """Return the error of a site whose partner stops in round ``last`` of 3. Each round adds 1."""
    in_round = threading.Barrier(2, timeout=TEST_TIMEOUT)
    has_left = threading.Event()

    def program(number, _, options):
        model = network()

        def train(round):
            if round == last and not has_left.is_set():
                in_round.wait()
                if number:
                    raise KeyboardInterrupt if entry != "lightning" else SystemExit
                has_left.wait(TEST_TIMEOUT)
            descend(model, SGD(model.parameters(), lr=1), -1)

        try:
            return values(federate(entry, model, train, options))
        except KeyboardInterrupt, SystemExit:
            return has_left.set()
        except PeerStoppedError as error:
            return error

    return together(program, **SHORT_WAITS, **keys)[0]


def exported_after_crash(error, monkeypatch, tmp_path):
    """End the process's directories as an uncaught error does, and follow the error's advice."""
    assert isinstance(error, PeerStoppedError)
    monkeypatch.setattr(sys, "last_value", error, raising=False)
    directories.end_process()
    monkeypatch.chdir(tmp_path)
    assert main(shlex.split(re.search("`p2pfl-torrent (export .*)`", str(error))[1])) == 0
    return {
        value
        for each in load_file("model.safetensors").values()
        for value in each.unique().tolist()
    }


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_a_last_round_without_a_partner_is_an_error(entry, monkeypatch, tmp_path):
    error = left_alone(entry, last=3)

    assert "The last round has no average" in str(error)
    assert exported_after_crash(error, monkeypatch, tmp_path) == {4}


@pytest.mark.parametrize("entry", ["attach", "lightning"])
def test_a_loop_that_has_used_its_steps_alone_gets_an_error(entry, monkeypatch, tmp_path):
    error = left_alone(entry, last=2)

    assert "stayed away in round 2 of 3" in str(error)
    assert "has left for good" not in " ".join(error_output._farewell)
    assert exported_after_crash(error, monkeypatch, tmp_path) == {2}


def test_a_loop_that_wakes_after_the_others_have_finished_gets_an_error():
    finished = threading.Semaphore(0)

    def program(number, _, options):
        model = network()

        def train(round):
            if number == 2 and round == 2 and not woken:
                woken.extend(finished.acquire(timeout=TEST_TIMEOUT) for _ in range(2))
            descend(model, SGD(model.parameters(), lr=1), -1)

        try:
            return values(federate("attach", model, train, options))
        except PeerStoppedError as error:
            return error
        finally:
            finished.release()

    woken = []
    *models, error = together(program, 3, bittorrent__timeout=1, **SHORT_WAITS)

    assert models == [{4}, {4}]
    assert isinstance(error, PeerStoppedError)
    assert "stayed away in round 2 of 3" in str(error)
