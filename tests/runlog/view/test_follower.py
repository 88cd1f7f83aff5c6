"""The view follows a folder of logs, and notices when they stand still."""

import io
import os

import pytest
from rich.console import Console

from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.commands.watch_command import create_view
from p2pfl_torrent.core.user_events import MemberChanged
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.log_format import STATISTICS
from p2pfl_torrent.runlog.log_reader import MAX_BATCH, EventTail
from tests.runlog.page.written_runs import BEGAN, Written, peer_id, write_demo
from tests.runlog.view.swarms import snapshot


def test_a_killed_peer_is_shown_as_silent_until_it_writes_again(tmp_path):
    write_demo(tmp_path, Written(peers=2, killed={2: 2}))
    with RunLogWriter(tmp_path / "peer-2") as log:
        log.write_statistics(snapshot(1))
        os.utime(tmp_path / "peer-2" / STATISTICS, (0, 0))
        display, follower = create_view(tmp_path, Console(file=io.StringIO()))
        display.catch_up(follower)
        display.catch_up(follower)
        assert display.run.peers["peer-2"].phase == "silent"
        log.write_statistics(snapshot(1))
        display.catch_up(follower)
    assert display.run.peers["peer-2"].phase == "exchanging"


@pytest.mark.parametrize(("seconds", "phase"), [(25, "silent"), (5, "training")])
def test_the_others_word_counts_unless_a_peer_has_written_since(tmp_path, seconds, phase):
    write_demo(tmp_path, Written(peers=3, killed={3: 2}))
    with RunLogWriter(tmp_path / "peer-1") as log:
        log.write(MemberChanged(peer_id(3), "dead"), BEGAN + seconds)
    display, follower = create_view(tmp_path, Console(file=io.StringIO()))
    display.catch_up(follower)
    assert display.run.peers["peer-3"].phase == phase
    if phase == "silent":
        assert main(["watch", str(tmp_path), "--plain"]) == 0


def test_long_logs_are_read_in_parts_and_shown_in_order(tmp_path):
    count = MAX_BATCH + 5
    for number in (1, 2):
        with RunLogWriter(tmp_path / f"peer-{number}") as log:
            for step in range(count):
                log.write(MemberChanged(peer_id(3), "alive"), BEGAN + 2 * step + number)
    assert len(EventTail(tmp_path / "peer-1").poll()) == MAX_BATCH
    display, follower = create_view(tmp_path, Console(file=io.StringIO()))
    assert [label for label, _ in display.follow(follower)] == ["peer-1", "peer-2"] * count
