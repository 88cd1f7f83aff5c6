"""Ctrl-C and SIGTERM end `join` cleanly in every phase: exit code 130, no temporary files."""

import re
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from p2pfl_torrent.runlog import read_statistics
from tests.cli.terminal import Terminal

CONFIG = """
federate: {{client_num: 2, join_timeout: 600.0, train_timeout: {wait}, total_round_num: 1}}
bittorrent: {{timeout: {wait}, linger: 600.0}}
task: {{epochs: {epochs}}}
"""
FOR_EVER = 1_000_000  # epochs
ADDRESS = re.compile(rb"(/ip4/127\.0\.0\.1/tcp/\d+/p2p/\w+)\r\n")


class Member(Terminal):
    """A ``join`` in a terminal, with its own folder and temporary directory."""

    def __init__(self, folder: Path, config: str, *arguments: str) -> None:
        self.folder = folder
        self.temporary = folder / "temporary"
        self.temporary.mkdir(parents=True)
        (folder / "swarm.yaml").write_text(config)
        command = ["p2pfl_torrent", "join", "swarm.yaml", *arguments, "--run-dir", "run"]
        super().__init__(command, cwd=folder, environment={"TMPDIR": str(self.temporary)})

    def address(self) -> str:
        """Wait for the address, which is printed on one line above the live view."""
        deadline = time.monotonic() + 100
        while (found := ADDRESS.search(self.written)) is None:
            assert time.monotonic() < deadline, self.screen
            time.sleep(0.05)  # another process sends no notification
        return found[1].decode()

    def wait_until(self, phase: str) -> None:
        """Wait until the member's statistics show a phase."""
        deadline = time.monotonic() + 100
        while (seen := read_statistics(self.folder / "run")) is None or seen.phase != phase:
            assert self.process.poll() is None, self.screen
            assert time.monotonic() < deadline, seen
            time.sleep(0.05)  # another process sends no notification

    def interrupt(self, number: signal.Signals) -> None:
        """Send Ctrl-C or SIGTERM, and check that the member ends cleanly."""
        if number == signal.SIGINT:
            self.press(b"\x03")
        else:
            self.process.send_signal(number)
        assert self.end() == 130
        assert f"Logs are in {self.folder / 'run'}" in "".join(self.screen)  # over two lines
        assert not any("p2pfl-torrent:" in line for line in self.screen), self.screen
        kept_directories = 0 if number == signal.SIGINT else 1  # for the site's return
        assert len(list(self.temporary.iterdir())) == kept_directories


@contextmanager
def two_members(tmp_path: Path, wait: float, epochs: int) -> Iterator[tuple[Member, Member]]:
    """A member that trains for some epochs, and one that never stops, for which it must wait."""
    with ExitStack() as stack:
        config = CONFIG.format(wait=wait, epochs=epochs)
        quick = stack.enter_context(Member(tmp_path / "quick", config, "--part", "1/2"))
        endless = CONFIG.format(wait=wait, epochs=FOR_EVER)
        entry = ["--part", "2/2", "--bootstrap", quick.address()]
        yield quick, stack.enter_context(Member(tmp_path / "slow", endless, *entry))


@pytest.mark.slow
def test_while_exchanging_and_while_training(tmp_path: Path) -> None:
    with two_members(tmp_path, wait=600.0, epochs=1) as (quick, slow):
        quick.wait_until("exchanging")
        slow.wait_until("training")
        quick.interrupt(signal.SIGINT)
        slow.interrupt(signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.quiet
def test_while_seeding_at_the_end(tmp_path: Path) -> None:
    with two_members(tmp_path, wait=1.0, epochs=1) as (quick, slow):
        slow.wait_until("training")
        quick.wait_until("seeding")  # for as long as the slow member lacks the final model
        quick.interrupt(signal.SIGTERM)
        slow.interrupt(signal.SIGINT)
