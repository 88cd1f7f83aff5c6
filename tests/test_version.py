"""Every commit has a version of its own, however its files reach a machine."""

import os
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

import p2pfl_torrent

ROOT = Path(__file__).resolve().parent.parent
NOON = 1_798_286_400  # 2026-12-26 in UTC

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


def git(folder: Path, *words: str, at: int = NOON) -> str:
    environment = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"{at} +0900"}
    line = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words]
    return subprocess.check_output(line, cwd=folder, env=environment, text=True).strip()


def version_in(tree: Path) -> Version:
    return Version(runpy.run_path(str(tree / "p2pfl_torrent/version.py"))["current_version"]())


def commit(clone: Path, at: int) -> Version:
    git(clone, "commit", "--allow-empty", "-m", "A change", at=at)
    return version_in(clone)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    folder = tmp_path / "clone"
    (folder / "p2pfl_torrent").mkdir(parents=True)
    for name in (".gitattributes", "p2pfl_torrent/version.py"):
        shutil.copy(ROOT / name, folder / name)
    (folder / "p2pfl_torrent/commit.txt").write_text("$Format:%H %ct$\n")
    git(folder, "init", "--quiet")
    git(folder, "add", ".")
    return folder


def test_this_version_is_above_the_first_release() -> None:
    assert Version(p2pfl_torrent.__version__) > Version("0.1.0")


def test_a_version_has_the_time_and_hash_of_its_commit(clone: Path) -> None:
    assert str(commit(clone, NOON)) == f"0.6.20261226120000+g{git(clone, 'rev-parse', 'HEAD')[:7]}"


def test_versions_rise_also_within_a_second_and_with_a_wrong_clock(clone: Path) -> None:
    numbers = [commit(clone, NOON + late).release for late in (0, 0, 0, 1, -3600, 60)]
    assert numbers == sorted(set(numbers))


def test_a_merge_is_above_both_parents(clone: Path) -> None:
    commit(clone, NOON)
    git(clone, "branch", "side")
    ours = commit(clone, NOON + 1)
    git(clone, "checkout", "--quiet", "side")
    theirs = commit(clone, NOON + 3600)
    git(clone, "checkout", "--quiet", "-")
    git(clone, "merge", "side", "-m", "Merge", at=NOON + 2)
    assert version_in(clone).release > theirs.release > ours.release


def test_a_shallow_clone_and_an_archive_know_their_version(clone: Path, tmp_path: Path) -> None:
    commit(clone, NOON)
    version = commit(clone, NOON + 60)
    git(tmp_path, "clone", "--quiet", "--depth=1", clone.as_uri(), "shallow")
    assert version_in(tmp_path / "shallow") == version
    git(clone, "archive", "--prefix=archive/", f"--output={tmp_path / 'tree.tar'}", "HEAD")
    subprocess.run(["tar", "xf", "tree.tar"], cwd=tmp_path, check=True)
    assert version_in(tmp_path / "archive") == version


def test_copies_without_a_commit_differ_by_their_files(clone: Path) -> None:
    shutil.rmtree(clone / ".git")
    before = version_in(clone)
    (clone / "p2pfl_torrent/new.py").write_text("NEW = 1\n")
    assert Version("0.1.0") < before != version_in(clone)
