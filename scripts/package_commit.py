"""Records the commit in the wheel and the source distribution, which have no ``.git``.

Hatchling calls it during a build (see pyproject.toml).
"""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class PackageCommit(BuildHookInterface):  # type: ignore[type-arg]  # the parameters differ by version
    """Replaces ``p2pfl_torrent/commit.txt`` in what is built; the source tree stays unchanged."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the file; called by Hatchling before the build."""
        self._folder = tempfile.TemporaryDirectory()
        if version == "editable":  # asks git at each start, and so follows `git pull`
            return
        module = runpy.run_path(str(Path(self.root, "p2pfl_torrent", "version.py")))
        file = Path(self._folder.name, module["COMMIT_FILE"])
        file.write_text(module["current_commit"](), encoding="ascii")
        build_data["force_include"][str(file)] = f"p2pfl_torrent/{file.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Delete the temporary file; called by Hatchling after the build."""
        self._folder.cleanup()
