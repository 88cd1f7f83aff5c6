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
    printed = ""  # its address, once that has been read

    def line(self, start):
        """Return the rest of the next line that begins with this text."""
        for line in self.stdout:
            if line.startswith("/ip4/"):
                self.printed = line.strip()
            if line.startswith(start):
                return line.removeprefix(start).strip()
        pytest.fail(f"no line {start!r}: {self.errors()}")

    def address(self):
        return "/ip4/" + self.line("/ip4/")

    def error_line(self, start="This site"):
        """Wait for a line of the standard error that begins with this text, and return it."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            if found := re.search(f"(?m)^{start}.*\n", self.errors()):
                return found[0]
            time.sleep(0.02)
        pytest.fail(f"no line {start!r}: {self.errors()}")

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
            variables = {"SITE": str(number), "TMPDIR": str(tmp_path), "PEERS": "2", **variables}
            site = Site("tests.peer.returning_site", *address, environment=variables)
            return stack.enter_context(site)

        yield start


def leftovers(tmp_path):
    return sorted(tmp_path.glob("p2pfl-torrent-*"))


def run_until_round_3(start, count=2, command=lambda number: (number,), **variables):
    """``command`` returns the variable SITE and any options of the sites that join."""
    variables["PEERS"] = str(count)
    sites = [start(1, **variables)]
    address = sites[0].address()
    sites += [start(*command(number), address, **variables) for number in range(2, count + 1)]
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


def test_a_site_whose_model_has_changed_begins_anew(start, tmp_path):
    address, (first, _) = run_until_round_3(start)
    first.end(signal.SIGKILL)
    (tmp_path / "width").write_text("2")

    again = start(1)
    new_address = again.address()

    assert new_address != address
    assert final_models(again, start(2, new_address)) == [1.5 * ROUNDS] * 2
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
    address, (_, second, third) = run_until_round_3(start, 3, lambda number: (2,))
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


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        pytest.param(["--resume=2"], {}, marks=pytest.mark.first_level),
        (["--resume=1", "--output=elsewhere"], {"SLURM_JOB_ID": "8"}),
    ],
    ids=["a further flag", "an older checkpoint in a new job"],
)
def test_a_program_that_resumes_returns_with_other_arguments(start, tmp_path, options, variables):
    address, (first, second) = run_until_round_3(start)
    first.end(signal.SIGKILL)

    again = start(1, *options, **variables)

    assert (again.address(), again.round()) == (address, 3)
    assert final_models(again, second) == [1.5 * ROUNDS] * 2
    assert leftovers(tmp_path) == []


@pytest.mark.parametrize(
    ("options", "variables", "cause"),
    [
        pytest.param([], {"SLURM_ARRAY_TASK_ID": "2"}, None, marks=pytest.mark.first_level),
        (["--resume=2"], {"SLURM_ARRAY_TASK_ID": "2"}, None),
        ([], {"SITE": "5"}, "differ in SITE"),
        ([], {"P2PFL_TORRENT_SECRET": "the secret of yesterday's run"}, "had another secret"),
        ([], {}, "differ in num_samples"),
        (["--rate=2"], {}, "has named no checkpoint's step"),
        (["--resume=4"], {}, "had not come to step 4"),
    ],
    ids=["task", "task that resumes", "variable", "secret", "samples", "arguments", "step"],
)
def test_another_job_leaves_the_run_to_its_site(start, tmp_path, options, variables, cause):
    address, (first, second) = run_until_round_3(start)
    first.end(signal.SIGKILL)
    if not (options or variables):
        (tmp_path / "samples").write_text("7")

    other = start(1, *options, **variables)
    assert other.address() != address
    if cause is not None:
        warning = other.error_line()
        assert re.search(f"a swarm still waits.*{cause}.*set state_dir to {tmp_path}", warning)
    other.end(signal.SIGKILL)

    (tmp_path / "samples").unlink(missing_ok=True)
    again = start(1)
    assert (again.address(), again.round()) == (address, 3)
    assert final_models(again, second) == [1.5 * ROUNDS] * 2


def run_with_files(start, tmp_path, **variables):
    """Kill a first site that has a file of settings and a checkpoint. Returns its options too."""
    options = [f"--{name}={tmp_path / name}" for name in ("settings", "checkpoint")]
    (tmp_path / "settings").write_text("shift: 0")
    (tmp_path / "checkpoint").write_text("none")
    first = start(1, *options, **variables)
    address = first.address()
    second = start(2, address, **variables)
    for site in (first, second):
        site.order(times=2)
    assert [first.round() for _ in range(3)] == [1, 2, 3]
    first.end(signal.SIGKILL)
    return address, options, second


@pytest.mark.parametrize("variables", [{}, {"AGREES": "1"}], ids=["attach", "agree"])
def test_changed_settings_are_another_job_and_a_changed_checkpoint_is_not(
    start, tmp_path, variables
):
    address, options, second = run_with_files(start, tmp_path, **variables)
    (tmp_path / "settings").write_text("shift: 1")

    other = start(1, *options, **variables)
    assert other.address() != address
    assert f"differ in {tmp_path / 'settings'}. If" in other.error_line()
    other.end(signal.SIGKILL)

    (tmp_path / "settings").write_text("shift: 0")
    again = start(1, *options, **variables)
    assert (again.address(), again.round()) == (address, 3)
    assert final_models(again, second) == [1.5 * ROUNDS] * 2


def test_a_mended_program_is_told_where_the_run_of_its_stopped_sites_is(start, tmp_path):
    address, options, second = run_with_files(start, tmp_path)
    second.end(signal.SIGKILL)
    (tmp_path / "settings").write_text("shift: 1")

    again = start(1, *options)

    assert again.address() != address
    assert f"stays in {tmp_path}" in again.error_line()


def test_each_experiment_of_a_program_may_agree_anew(start):
    first = start(1, AGREES="each", TRIALS="2")
    address = first.address()
    second = start(2, address, AGREES="each", TRIALS="2")
    for trial in (1, 2):
        assert [int(site.line("sum")) for site in (first, second)] == [3 * trial] * 2
        for site in (first, second):
            site.order(times=ROUNDS)
        assert [float(site.line("model")) for site in (first, second)] == [1.5 * ROUNDS] * 2
    assert (first.wait(), second.wait(), first.printed) == (0, 0, address)


def test_of_two_sites_with_equal_data_each_resumes_its_own(start):
    address, (first, *others) = run_until_round_3(start, 3, lambda n: (0, f"--site={n}"))
    for site in others:
        site.end(signal.SIGKILL)

    again = [start(0, f"--site={n}", address, "--resume=2", PEERS="3") for n in (3, 2)]

    assert [site.address() for site in again] == [site.printed for site in reversed(others)]
    assert final_models(first, *again) == [2 * ROUNDS] * 3


def test_a_site_without_a_leftover_does_not_take_another_site_s(start):
    address, (_, second, third) = run_until_round_3(start, 3, lambda n: (0, f"--site={n}"))
    second.end(signal.SIGKILL)
    third.end(signal.SIGINT)

    again = start(0, "--site=3", address, "--resume=2", PEERS="3")

    assert again.address() != second.printed
    assert "another site here has stopped too" in again.error_line()


def test_other_data_after_agree_do_not_continue_the_run(start, tmp_path):
    _, (first, _) = run_until_round_3(start, AGREES="1")
    first.end(signal.SIGKILL)
    (tmp_path / "samples").write_text("7")

    other = start(1, AGREES="1")

    assert other.wait() == 1
    assert "differ in num_samples" in other.errors()


def test_failed_tries_do_not_pile_up_but_one_whose_swarm_may_run_stays(start, tmp_path):
    _, (first, frozen) = run_until_round_3(start)
    frozen.send_signal(signal.SIGSTOP)
    first.end(signal.SIGKILL)
    waiting = leftovers(tmp_path)

    for number in range(3):
        _, sites = run_until_round_3(start, SLURM_ARRAY_TASK_ID=str(number))
        for site in sites:
            site.end(signal.SIGKILL)

    assert set(waiting) < set(leftovers(tmp_path))
    assert len(leftovers(tmp_path)) == 2 + 2 * 2


def test_a_crashed_site_names_the_time_for_which_the_others_wait(start):
    _, (first, second) = run_until_round_3(start, SHOWS_PROGRESS="1")

    first.end("raise")
    second.order()

    assert "the others wait up to 2 min for it" in first.errors()
    assert re.search(r"round 3: waits up to (2 min|11\d s)", second.error_line("round 3: waits"))


def test_the_next_trial_of_a_process_begins_anew_at_the_same_address(start):
    address, (first, _) = run_until_round_3(start, TRIALS="2", CATCHES="1")

    first.order("raise")

    assert first.address() == address
    third = start(3, address)
    assert (first.round(), third.round()) == (1, 1)
