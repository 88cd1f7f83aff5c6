import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

from p2pfl_torrent import extras
from p2pfl_torrent.extras import EXTRAS, NEWEST_PYTHON, install_command

PYPROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"


def test_extras_match_pyproject() -> None:
    listed = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]["optional-dependencies"]
    for name, packages in EXTRAS.items():
        newest = NEWEST_PYTHON.get(name)
        marker = " ; python_version <= '{}.{}'".format(*newest) if newest else ""
        assert listed[name] == [package + marker for package in packages]


def test_the_command_names_the_python_that_an_extra_needs(monkeypatch) -> None:
    monkeypatch.setattr(extras, "sys", SimpleNamespace(version_info=(3, 14, 2)))
    assert install_command("ray") == "pip install 'ray>=2.61.0'"
    monkeypatch.setattr(extras, "sys", SimpleNamespace(version_info=(3, 15, 0)))
    assert install_command("ray") == "pip install 'ray>=2.61.0', with Python 3.14"


def test_the_command_lists_the_packages_of_an_extra() -> None:
    expected = "pip install 'transformers>=5.27.1' 'accelerate>=1.16.0'"
    assert install_command("huggingface") == expected


def test_an_environment_without_pip_gets_a_command_of_uv(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)
    assert install_command("docker") == "uv pip install 'docker>=7.2.0'"


def test_only_versions_of_ray_that_the_testnet_supports_are_installed() -> None:
    assert "ray>=2.61.0" in EXTRAS["ray"]
