"""Adds to a build the files that the repository does not hold: the commit and py-libp2p.

Hatchling calls it with the settings in pyproject.toml. docs/adr/tools.md says why our wheel
contains py-libp2p.
"""

import os
import runpy
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

WHEEL_FOLDER = "p2pfl_torrent_bundled"  # where p2pfl_torrent/overlay/bundled_libp2p.py looks
SDIST_FOLDER = "bundled"


class BuildHook(BuildHookInterface):  # type: ignore[type-arg]  # the parameters differ by version
    """Prepares the files in a temporary folder, so that the source tree stays unchanged."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the files; called by Hatchling before the build."""
        self._temporary = tempfile.TemporaryDirectory()
        folder = Path(self._temporary.name)
        added = build_data["force_include"]
        libp2p = self._fetch_libp2p(folder)
        if self.target_name == "sdist":
            added[str(libp2p)] = f"{SDIST_FOLDER}/{libp2p.name}"
        else:
            added[str(_unpack_library(libp2p, folder / WHEEL_FOLDER))] = WHEEL_FOLDER
        if version != "editable":  # which asks git at each start, and so follows `git pull`
            commit = self._write_commit(folder)
            added[str(commit)] = f"p2pfl_torrent/{commit.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Delete the temporary folder; called by Hatchling after the build."""
        self._temporary.cleanup()

    def _write_commit(self, folder: Path) -> Path:
        module = runpy.run_path(str(Path(self.root, "p2pfl_torrent", "version.py")))
        file = Path(folder, module["COMMIT_FILE"])
        file.write_text(module["current_commit"](), encoding="ascii")
        return file

    def _fetch_libp2p(self, folder: Path) -> Path:
        """Return libp2p's wheel with a checked hash, from the source distribution or an index."""
        wanted = self.config["bundle"]
        requirements = folder / "requirements.txt"
        line = f"{wanted} --hash=sha256:{self.config['sha256']}"
        requirements.write_text(line, encoding="ascii")
        command = [sys.executable, "-m", "pip", "download", "--disable-pip-version-check"]
        command += ["--no-deps", "--only-binary=:all:", "--requirement", str(requirements)]
        command += ["--dest", str(folder)]
        if (included := Path(self.root, SDIST_FOLDER)).is_dir():
            command += ["--no-index", "--find-links", included.as_uri()]
        variables = {**os.environ, "PIP_CONSTRAINT": os.devnull}  # it may pin a user's own libp2p
        if subprocess.run(command, env=variables).returncode:
            sys.exit(
                f"pip could not download {wanted}, which becomes a part of p2pfl-torrent. This "
                "download follows pip's configuration file and environment variables, but not the "
                "options of your command, or the settings of uv or poetry. Set PIP_INDEX_URL for "
                "a private index, HTTPS_PROXY for a proxy, PIP_CERT for its certificate, or "
                "PIP_FIND_LINKS for a folder with the wheel, and repeat your command. Paths must "
                "be absolute."
            )
        [wheel] = folder.glob("*.whl")
        return wheel


def _unpack_library(wheel: Path, folder: Path) -> Path:
    """Unpack libp2p and its metadata, which has its licences, but not ``examples`` or ``docs``."""
    with zipfile.ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if name.startswith(("libp2p/", "libp2p-"))]
        archive.extractall(folder, names)
    return folder
