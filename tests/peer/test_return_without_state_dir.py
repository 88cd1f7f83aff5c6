"""Repeating the command of a site without ``state_dir`` returns it to its swarm, if that runs."""

import re
import signal
import socket
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.store.stored_genesis import has_begun
from tests.forked import Program
from tests.peer.returning_site import ROUNDS

pytestmark = pytest.mark.slow


class Site(Program):
    def line(self, start):
        """Return the rest of the next line that begins with this text."""
        for line in self.stdout:
            if line.startswith(start):
                return line.removeprefix(start).strip()
        pytest.fail(f"no line {start!r}: {self.errors()}")

    def address(self):
        return "/ip4/" + self.line("/ip4/")

    def round(self):
        return int(self.line("round"))

    def order(self, word="step", times=1):
        print(*[word] * times, sep="\n", file=self.stdin, flush=True)

    def end(self, how):
        if how in ("raise", "break", "exit"):
            self.order(how)
        else:
            self.send_signal(how)
        self.wait()


def wait_until_it_listens(address):
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with socket.socket() as client:
            if not client.connect_ex(("127.0.0.1", int(address.split("/")[4]))):
                return
        time.sleep(0.02)
    pytest.fail("the site does not listen")


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(number, *address, **variables):
            variables = {"SITE": str(number), "TMPDIR": str(tmp_path), **variables}
            site = Site("tests.peer.returning_site", *address, environment=variables)
            return stack.enter_context(site)

        yield start


def leftovers(tmp_path):
    return sorted(tmp_path.glob("p2pfl-torrent-*"))


def run_until_round_3(start, count=2, **variables):
    variables["PEERS"] = str(count)
    sites = [start(1, **variables)]
    address = sites[0].address()
    sites += [start(number, address, **variables) for number in range(2, count + 1)]
    for site in sites:
        site.order(times=2)
    for site in sites:
        assert [site.round() for _ in range(3)] == [1, 2, 3]
    return address, sites


def final_models(*sites):
    for site in sites:
        site.order(times=ROUNDS)
    models = [float(site.line("model")) for site in sites]
    assert [site.wait() for site in sites] == [0] * len(sites)
    return models


@pytest.mark.parametrize(
    ("how", "variables"),
    [
        pytest.param(signal.SIGKILL, {}, marks=pytest.mark.first_level),
        (signal.SIGTERM, {}),
        (signal.SIGTERM, {"HANDLES_SIGTERM": "1"}),
        pytest.param("raise", {}, marks=pytest.mark.first_level),
        ("exit", {}),
        (signal.SIGKILL, {"AGREES": "1"}),
    ],
    ids=[
        "killed",
        "SIGTERM",
        "SIGTERM with a handler",
        "uncaught error",
        "exit",
        "killed after agree",
    ],
)
def test_the_first_site_returns_with_its_address(start, tmp_path, how, variables):
    address, (first, second) = run_until_round_3(start, **variables)
    first.end(how)

    again = start(1, **variables)

    assert (again.address(), again.round()) == (address, 3)
    assert final_models(again, second) == [1.5 * ROUNDS] * 2
    assert leftovers(tmp_path) == []


@pytest.mark.parametrize(
    ("how", "variables"),
    [(signal.SIGINT, {}), ("break", {}), ("raise", {"CATCHES": "1"})],
    ids=["Ctrl-C", "normal end", "caught error"],
)
def test_a_site_that_ends_on_purpose_leaves_nothing(start, tmp_path, how, variables):
    _, sites = run_until_round_3(start, **variables)
    for site in sites:
        site.end(how)
    assert leftovers(tmp_path) == []


@pytest.mark.parametrize("variables", [{}, {"AGREES": "1"}], ids=["attach", "agree"])
def test_after_all_sites_were_killed_a_new_run_begins(start, tmp_path, variables):
    address, sites = run_until_round_3(start, **variables)
    for site in sites:
        site.end(signal.SIGKILL)
    earlier = leftovers(tmp_path)
    looking = start(2, address, **variables)  # it looks for the first site with its old key

    first = start(1, **variables)
    new_address = first.address()
    looking.end(signal.SIGKILL)
    second = start(2, new_address, **variables)

    assert new_address != address
    assert (first.round(), second.round()) == (1, 1)
    assert final_models(first, second) == [1.5 * ROUNDS] * 2
    kept = Path(re.search(r"stays in (\S+) for a week.*state_dir", first.errors())[1])
    assert kept in earlier
    assert export_model(kept, tmp_path / "model.safetensors").round == 2


def test_a_site_that_is_killed_again_while_it_looks_still_returns(start, tmp_path):
    address, (first, second) = run_until_round_3(start)
    second.send_signal(signal.SIGSTOP)
    first.end(signal.SIGKILL)
    looking = start(1)
    wait_until_it_listens(address)
    looking.end(signal.SIGKILL)
    second.send_signal(signal.SIGCONT)

    again = start(1)

    assert (again.address(), again.round()) == (address, 3)


def test_a_site_whose_model_has_changed_begins_anew(start):
    address, (first, _) = run_until_round_3(start)
    first.end(signal.SIGKILL)

    again = start(1, WIDTH="2")
    new_address = again.address()

    assert new_address != address
    assert final_models(again, start(2, new_address, WIDTH="2")) == [1.5 * ROUNDS] * 2
    assert "its model or its settings have changed" in again.errors()


@pytest.mark.parametrize("variables", [{}, {"AGREES": "1"}], ids=["attach", "agree"])
def test_before_round_1_the_address_stays(start, tmp_path, variables):
    first = start(1, **variables)
    address = first.address()
    first.end(signal.SIGKILL)

    again = start(1, **variables)

    assert again.address() == address
    assert final_models(again, start(2, address, **variables)) == [1.5 * ROUNDS] * 2
    assert leftovers(tmp_path) == []


def test_a_copy_takes_a_directory_only_if_no_other_is_free(start, tmp_path):
    address, (_, second, third) = run_until_round_3(start, 3)
    second.end(signal.SIGKILL)
    second = start(2, address, PEERS="3")
    assert second.round() == 3
    assert len(leftovers(tmp_path)) == 3

    for site in (second, third):
        site.end(signal.SIGKILL)
    again = start(2, address, PEERS="3")

    again.round()
    assert len(leftovers(tmp_path)) == 4
    assert sum(map(has_begun, leftovers(tmp_path))) >= 3
    assert "several copies of this command" in again.errors()


def test_the_next_trial_of_a_process_begins_anew(start):
    address, (first, _) = run_until_round_3(start, TRIALS="2", CATCHES="1")

    first.order("raise")

    assert first.address() != address
