"""A package that is too old is named wherever it can make a start fail."""

from __future__ import annotations

import pytest
from torch import nn

import p2pfl_torrent
from p2pfl_torrent import AsyncPeer, JoinError
from p2pfl_torrent.cli.exit_status import run_command
from p2pfl_torrent.cli.machine_checks import check_system
from p2pfl_torrent.peer import peer_runner
from p2pfl_torrent.system.old_packages import REQUIREMENTS, describe_old_packages
from tests.environments.lower_bounds import ROOT, tomllib

OLD = 'cryptography 41.0.7 is too old: run `pip install "cryptography>=42"`.'


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that puts a package's metadata before that of the real one."""

    def install(name, version):
        folder = tmp_path / f"{name}-{version}.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        monkeypatch.syspath_prepend(tmp_path)

    return install


def raising(error):
    def fail(*arguments):
        raise error

    return fail


def test_the_bounds_are_those_of_pyproject():
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    bounds = [each.split()[0].partition(",")[0] for each in listed if "tomli" not in each]
    assert bounds == REQUIREMENTS


@pytest.mark.parametrize(
    ("name", "version", "is_old"),
    [
        ("torch", "2.3.0a0+git12.nv24", False),
        ("torch", "2.10", False),
        ("torch", "2.2.2+cpu", True),
        ("multiaddr", "0.2", False),
        ("anyio", "3.7.1", True),  # which libp2p needs
    ],
)
def test_versions_are_compared_by_their_numbers(name, version, is_old, install):
    install(name, version)
    assert describe_old_packages().count(f"{name} {version}") == is_old


def test_doctor_a_command_and_an_import_name_it(install, monkeypatch, capsys):
    install("cryptography", "41.0.7")
    found = next(check for check in check_system() if check.name == "packages")
    assert (found.state, found.text) == ("broken", OLD)
    assert run_command("it", raising(TypeError("odd")), debug=False) == 1
    assert capsys.readouterr().err == f"it: The command has failed (TypeError: odd). {OLD}\n"
    monkeypatch.setattr(p2pfl_torrent, "_load", raising(TypeError("odd")))
    with pytest.raises(ImportError, match=OLD):
        p2pfl_torrent.__getattr__("attach")


@pytest.mark.parametrize("error", [JoinError("Nobody answers."), TypeError("odd")])
async def test_a_failed_start_names_it(error, install, monkeypatch):
    install("cryptography", "41.0.7")
    monkeypatch.setattr(peer_runner, "check_arithmetic", raising(error))
    with pytest.raises(JoinError, match=OLD):
        async with AsyncPeer({"peers": 2}, nn.Linear(2, 2)):
            pass
