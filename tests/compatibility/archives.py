"""Files written by released versions, in one folder for each format of the state directory.

A folder whose name ends with a commit has what that later release has added to the format.
"""

import tarfile
from pathlib import Path

import pytest

FORMATS = sorted(Path(__file__).parent.glob("format-*"))


def each_recorded(name: str) -> pytest.MarkDecorator:
    """Run a test with the file of this name of every version, as ``path``."""
    found = [folder / name for folder in FORMATS if (folder / name).exists()]
    assert found, f"no version recorded {name}"
    return pytest.mark.parametrize("path", found, ids=lambda path: str(path.parent.name))


def unpack(archive: Path, folder: Path) -> Path:
    """Unpack an archive into ``folder``, and return the folder."""
    with tarfile.open(archive) as packed:
        packed.extractall(folder)
    return folder
