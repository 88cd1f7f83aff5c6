"""A program that computes works, also without torch. One that sleeps or polls does not."""

import subprocess
import sys
import threading
import time

import pytest
import torch

from p2pfl_torrent.peer.model.program_sensor import ProgramSensor
from p2pfl_torrent.system.processes import processor_seconds_elsewhere


def is_noticed(share):
    """Whether a program gives a sign within ten minutes in which it uses this share of a core."""
    now, signs = 0, []
    sensor = ProgramSensor(lambda: now, lambda: 1000 + share * now)
    while (now := now + 5) < 600:
        signs.append(sensor.has_noticed_work())
    sensor.stop()
    return any(signs)


@pytest.mark.parametrize(("share", "works"), [(0, False), (0.03, False), (0.2, True), (8, True)])
def test_computing_is_work_and_polling_is_not(share, works):
    assert is_noticed(share) == works


def test_busy_ranks_may_be_in_a_deadlock(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    assert not is_noticed(1)


def test_a_forward_pass_is_work():
    sensor = ProgramSensor()
    assert not sensor.has_noticed_work()
    torch.nn.Linear(1, 1)(torch.ones(1))
    assert sensor.has_noticed_work()


def test_the_time_of_another_thread_counts():
    def compute():
        while time.thread_time() < 0.1:
            pass

    before, thread = processor_seconds_elsewhere(), threading.Thread(target=compute)
    thread.start()
    thread.join()
    assert processor_seconds_elsewhere() - before > 0.05


def test_the_time_of_a_subprocess_counts_while_it_runs_and_afterwards():
    program = "import time\nwhile time.process_time() < 0.2: pass\ninput('done')"
    before, pipe = processor_seconds_elsewhere(), subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", program], stdin=pipe, stdout=pipe) as child:
        child.stdout.read(4)
        assert processor_seconds_elsewhere() - before > 0.1
        child.communicate(b"\n")
    assert processor_seconds_elsewhere() - before > 0.1
