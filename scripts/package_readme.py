"""Adapts the README for package indexes such as PyPI, where relative links do not work.

Hatchling calls it during a build (see pyproject.toml). Relative links become file names, which
exist in the source distribution.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

PICTURE = re.compile(r"!\[[^\]]*\]\((?!https?:)[^)]*\)\n+")
LINK = re.compile(r"\[([^\]]+)\]\((?!https?:)([^)]+)\)")


class PackageReadme(MetadataHookInterface):
    """Sets the metadata field ``readme``."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Set the field; called by Hatchling."""
        text = (Path(self.root) / "README.md").read_text(encoding="utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": without_links(text)}


def without_links(text: str) -> str:
    """Remove relative pictures, and replace relative links by their text and file name."""
    return LINK.sub(r"\1 (`\2`)", PICTURE.sub("", text))
