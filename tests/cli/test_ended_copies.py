"""A rehearsal does not wait for a copy that has ended."""

import json
import subprocess
import sys

import pytest

from p2pfl_torrent import MemberChanged, WaitingForAbsent
from p2pfl_torrent.cli.ended_copies import EndedCopies

PROGRAM = """
import sys, torch, p2pfl_torrent

config = {"federate.absence_timeout": 86400}
with p2pfl_torrent.join(torch.nn.Linear(2, 1), rounds=3, config=config) as peer:
    for round in peer.rounds():
        if round == 2 and peer.config.task.part == 3:
            sys.exit(0)
        print("counted", len(peer.exchange(num_samples=1).counted))
"""


def test_a_copy_that_has_returned_and_finished_is_not_given_up(tmp_path):
    copies = EndedCopies({"one": tmp_path})
    copies.handle_event("one", WaitingForAbsent(1, {"B": "silent"}, 600, "state/go-on"))
    copies.handle_event("one", MemberChanged("B", "returned"))
    assert copies.go_on_without({"B": "two"}) == ""
    assert not list(tmp_path.iterdir())


def test_a_copy_that_needs_an_ended_one_is_stranded(tmp_path):
    copies = EndedCopies({"one": tmp_path})
    copies.handle_event("one", WaitingForAbsent(1, {"B": "silent"}, 600))
    assert copies.take_stranded({}) == {}
    assert copies.take_stranded({"B": "two"}) == {
        "one": "too few members were left. A real site would wait up to 10 min for two."
    }


@pytest.mark.slow
def test_run_goes_on_and_says_what_real_sites_would_do(tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "p2pfl_torrent", "run", "--peers", "3", "--run-dir", "run"]
    output = subprocess.check_output([*command, "train.py"], cwd=tmp_path, text=True, timeout=200)
    assert "for peer-3 (was stopped)" in output
    assert "This rehearsal goes on without peer-3. Real sites would wait up to" in output
    assert "counted 3\n  counted 2\n  counted 2\n" in output
    _, members = json.loads((tmp_path / "run/peer-1/state/absences.json").read_text())["saved"]
    assert sorted(losses for _, losses, _ in members.values()) == [0, 1]
