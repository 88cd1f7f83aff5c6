"""``.ci/run --all`` can be run in pieces. The scripts are real; all that they call only logs."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
STAND_IN = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>calls
case $call in *"$KILLED_IN"*) kill -KILL 0 ;; *"$FAILS_IN"*) exit ${FAILS_WITH:-1} ;; esac
"""
PROGRAMS = ("make", "ip", "iptables", "nft", "dpkg", "apt-get", "python")

pytestmark = [
    pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="only a clone has .ci"),
    pytest.mark.thorough,
]


class Clone:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(ROOT / ".ci", folder / ".ci")
        (folder / ".venv/bin").mkdir(parents=True)
        for path in (".ci/engine", *(f".venv/bin/{name}" for name in PROGRAMS)):
            (folder / path).write_text(STAND_IN)
            (folder / path).chmod(0o755)
        self.git("init")
        self.git("add", ".ci")
        self.git("commit", "--message", "First")

    def git(self, *words: str) -> None:
        author = ("-c", "user.name=A", "-c", "user.email=a@example.org")
        subprocess.run(["git", *author, *words], cwd=self.folder, check=True, capture_output=True)

    def run(self, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        (self.folder / "calls").write_text("")
        path = f"{self.folder}/.venv/bin:{os.environ['PATH']}"
        usual = {"PATH": path, "KILLED_IN": "never", "FAILS_IN": "never"}
        return subprocess.run(
            ["bash", ".ci/run", *words],
            cwd=self.folder,
            env=os.environ | usual | variables,
            capture_output=True,
            text=True,
            start_new_session=True,
        )

    def tests_run(self) -> list[str]:
        calls = (self.folder / "calls").read_text().splitlines()
        return sorted(" ".join(call.split()) for call in calls if call.startswith("make test"))

    def remaining(self) -> list[str]:
        listed = self.run("--list")
        names = listed.stdout.rpartition(": ")[2].split()
        assert listed.returncode == (names != ["nothing"])
        return names


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


def test_the_first_level_runs_each_stage_whole_and_records_nothing(clone):
    before = clone.remaining()
    assert clone.run().returncode == 0
    assert clone.tests_run() == [
        "make test TEST_EXAMPLES=100",
        "make test-alone ARGS=--first-level",
        "make test-slow ARGS=--first-level --ignore tests/core --ignore tests/simulation "
        "--ignore tests/virtual",
        "make test-slow ARGS=--first-level --timeout 3600 "
        "tests/core tests/simulation tests/virtual",
    ]
    assert clone.remaining() == before


@pytest.mark.parametrize(
    "call", ["make test ", "check docs", "--ignore", "--timeout", "test-alone", "--without=arm"]
)
def test_each_stage_can_fail_the_first_level(clone, call):
    done = clone.run(FAILS_IN=call)
    assert done.returncode == 1
    assert done.stdout.count("FAILED") == 1


def test_the_parts_of_a_stage_have_every_folder_once(clone):
    clone.run("slow", "virtual", "alone")
    for target in ("test-slow", "test-alone"):
        calls = [call for call in clone.tests_run() if target in call]
        [other] = [call for call in calls if "--ignore" in call]
        named = [word for call in calls if call != other for word in call.split() if "/" in word]
        ignored = [word.removeprefix("--ignore=") for word in other.split() if "/" in word]
        assert sorted(named) == sorted(ignored)
        assert all((ROOT / folder).is_dir() for folder in named)


def test_only_what_has_not_passed_is_run_again(clone):
    assert clone.run("--all", FAILS_IN="3600 tests/simulation").returncode == 1
    assert clone.remaining() == ["virtual/simulation"]
    assert clone.run("--all").returncode == 0
    assert clone.tests_run() == ["make test-slow ARGS= --timeout 3600 tests/simulation"]
    assert clone.remaining() == ["nothing"]
    assert clone.run("--all").returncode == 0
    assert not clone.tests_run()


def test_a_killed_run_keeps_the_parts_that_have_passed(clone):
    clone.run("slow", KILLED_IN="ARGS= tests/peer")
    assert [name for name in clone.remaining() if "slow" in name] == ["slow/peer", "slow/other"]
    assert "unfinished" in clone.run("--list").stdout


def test_a_pass_counts_only_for_its_commit(clone):
    clone.run("fast")
    assert "fast" not in clone.remaining()
    (clone.folder / ".ci/engine").write_text(f"{STAND_IN}\n")
    clone.run("fast")
    assert "fast" in clone.remaining()
    clone.git("commit", "--all", "--message", "Second")
    assert "fast" in clone.remaining()


def test_tests_that_have_lacked_their_image_have_yet_to_pass(clone):
    assert clone.run("alone/testnet", FAILS_IN="engine image", FAILS_WITH="77").returncode == 0
    assert "alone/testnet" in clone.remaining()


def test_an_unknown_stage_is_refused_before_anything_runs(clone):
    done = clone.run("fast", "slow/pear")
    assert done.returncode == 2
    assert "slow/peer" in done.stderr
    assert not (clone.folder / "calls").read_text()
