"""Derives the version from the commit, so that every commit has its own and pip upgrades.

A version is the series, the commit's time in UTC and its hash: ``0.6.20270110120000+g010c4df``.
Unlike a tag or a count of commits, time and hash are also known in a shallow clone and in an
archive. Builds run this file by itself, so it imports only the standard library. Its syntax suits
Python 3.10, since pip finds that a Python is too old only after the build.
"""

import hashlib
import re
import subprocess
import time
from functools import cache
from pathlib import Path

SERIES = "0.6"
PACKAGE = Path(__file__).resolve().parent
COMMIT_FILE = "commit.txt"  # filled in by builds, and by `git archive` (see .gitattributes)
HASH_DIGITS = 7


@cache
def current_version() -> str:
    """Return this package's version.

    A copy of the sources that has lost its commit gets the lowest version of the series, with a
    hash of its files, so that pip still tells two copies apart.
    """
    if not (commit := current_commit()):
        return f"{SERIES}.0+files.{_hash_of_sources()[:HASH_DIGITS]}"
    name, seconds = commit.split()
    moment = time.strftime("%Y%m%d%H%M%S", time.gmtime(int(seconds)))
    return f"{SERIES}.{moment}+g{name[:HASH_DIGITS]}"


@cache
def current_commit() -> str:
    """Return the commit's hash and Unix time as ``COMMIT_FILE`` holds them, or "" if unknown."""
    try:
        recorded = (PACKAGE / COMMIT_FILE).read_text(encoding="ascii").strip()
    except OSError:
        recorded = ""
    return recorded if re.fullmatch(r"[0-9a-f]+ \d+", recorded) else _checked_out_commit()


def _checked_out_commit() -> str:
    """Ask git for the clone's commit. Its time is raised to a second after its parents' if needed.

    A rebase gives many commits the same time, and a wrong clock gives a child an earlier one.
    """
    repository = PACKAGE.parent / ".git"
    if not repository.exists():
        return ""
    command = ["git", f"--git-dir={repository}", "rev-list", "--topo-order", "--reverse"]
    command += ["--timestamp", "--parents", "HEAD", "--"]
    try:
        history = subprocess.run(command, capture_output=True, check=True).stdout.decode()
    except (OSError, subprocess.CalledProcessError):  # git is missing, or nothing is committed
        return ""
    times: dict[str, int] = {}
    for seconds, name, *parents in map(str.split, history.splitlines()):
        times[name] = max([int(seconds), *(times[parent] + 1 for parent in parents)])
    return f"{name} {times[name]}"


def _hash_of_sources() -> str:
    digest = hashlib.sha256()
    for path in sorted(PACKAGE.rglob("*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()
