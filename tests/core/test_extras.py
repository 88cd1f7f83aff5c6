from __future__ import annotations

import sys
from pathlib import Path

from p2pfl_torrent.core.extras import EXTRAS, install_command

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

PYPROJECT = Path(__file__).resolve().parents[2] / "pyproject.toml"


def test_extras_match_pyproject() -> None:
    listed = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]["optional-dependencies"]
    assert {name: list(packages) for name, packages in EXTRAS.items()} == {
        name: listed[name] for name in EXTRAS
    }


def test_the_command_lists_the_packages_of_an_extra() -> None:
    expected = "pip install 'transformers>=4.57.1' 'accelerate>=1.3'"
    assert install_command("huggingface") == expected


def test_only_versions_of_ray_that_the_testnet_supports_are_installed() -> None:
    assert "ray>=2.52" in EXTRAS["ray"]
