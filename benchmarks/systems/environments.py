"""Creates virtual environments for systems that need other packages, and keeps them in a cache."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

INSTALL_PATIENCE = 900.0  # seconds: some hundred megabytes over a slow connection


class PreparationError(Exception):
    """A system cannot be installed here; the message says why."""


@dataclass(frozen=True, slots=True)
class Environment:
    """Packages to install. All versions are fixed, and pip adds no others.

    Attributes:
        requirements: the system itself comes first.
        pythons: minor versions of Python 3 for which all packages have wheels, best first.
        borrows: packages of this environment to use instead of installing them again. Their
            extensions need the same Python.
    """

    name: str
    requirements: tuple[str, ...]
    pythons: tuple[int, ...]
    borrows: tuple[str, ...] = ()

    def borrowed(self) -> dict[str, Path]:
        """Return the folder of each package that is used from here.

        Raises:
            PreparationError: one is not installed.
        """
        folders = {}
        for name in self.borrows:
            found = find_spec(name)
            if found is None or found.origin is None:
                raise PreparationError(f"{self.name} needs {name}, which is not installed here.")
            folders[name] = Path(found.origin).parent
        return folders

    @property
    def version(self) -> str:
        """Return the version of the system."""
        return self.requirements[0].partition("==")[2]

    @property
    def folder(self) -> str:
        """Return a folder name that changes with the contents."""
        text = "\n".join((*self.requirements, *map(str, self.pythons)))
        return f"{self.name}-{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def default_cache() -> Path:
    """Return the folder for this user's caches."""
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "p2pfl-torrent" / "benchmarks"


def find_python(minors: tuple[int, ...], only_this: bool = False) -> str | None:
    """Return an interpreter of one of these versions: this one, or one on the PATH."""
    if sys.version_info.minor in minors:
        return sys.executable
    if only_this:
        return None
    found = (shutil.which(f"python3.{minor}") for minor in minors)
    return next((path for path in found if path and _starts(path)), None)


def _starts(python: str) -> bool:
    """Return whether an interpreter starts. A version manager's stub may have no real one."""
    return subprocess.run([python, "-c", ""], capture_output=True, check=False).returncode == 0


def prepare(environment: Environment, cache: Path) -> Path:
    """Return the interpreter of an environment, after creating it if necessary.

    Raises:
        PreparationError: there is no suitable Python, or pip failed.
    """
    environment.borrowed()
    folder = cache / environment.folder
    python = folder / "bin" / "python"
    ready = folder / "ready"
    with _alone(cache, environment.folder):
        if ready.exists():
            return python
        base = find_python(environment.pythons, only_this=bool(environment.borrows))
        if base is None:
            versions = ", ".join(f"3.{minor}" for minor in environment.pythons)
            raise PreparationError(
                f"{environment.name} needs Python {versions}, which is missing here."
            )
        print(f"Preparing {environment.name} in {folder} ...", file=sys.stderr, flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        _run(environment.name, [base, "-m", "venv", str(folder)])
        pip = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        _run(environment.name, [*pip, "--no-deps", *environment.requirements])
        ready.touch()
    return python


@contextmanager
def _alone(cache: Path, name: str) -> Iterator[None]:
    """Let one process at a time create an environment; others wait."""
    try:
        cache.mkdir(parents=True, exist_ok=True)
        lock = (cache / f"{name}.lock").open("w")
    except OSError as error:
        raise PreparationError(f"The cache {cache} cannot be used ({error.strerror}).") from error
    with lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _run(name: str, command: list[str]) -> None:
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=INSTALL_PATIENCE, check=False
        )
    except subprocess.TimeoutExpired:
        raise PreparationError(
            f"{name} could not be installed within {INSTALL_PATIENCE:g} s."
        ) from None
    if done.returncode:
        said = [line for line in done.stderr.splitlines() if line.startswith("ERROR")]
        reason = (said or done.stderr.splitlines() or ["no reason given"])[-1]
        raise PreparationError(f"{name} could not be installed ({reason.strip()}).")
