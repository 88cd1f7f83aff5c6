"""Peers use the user's own libp2p if it is the tested version, and otherwise the bundled one."""

import os
import shutil
import subprocess
import sys
from importlib import metadata, resources

import pytest

from p2pfl_torrent.overlay.bundled_libp2p import PACKAGE

TESTED = metadata.version("libp2p")
PROGRAM = """
from importlib import metadata
import p2pfl_torrent.overlay, libp2p
print(getattr(libp2p, "is_own", False), metadata.version("libp2p"))
"""

pytestmark = [pytest.mark.thorough, pytest.mark.first_level]


def run(program, folder):
    """Run a program with this folder on its path. Return its output, and our warnings."""
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), *sys.path])}
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip(), [line for line in done.stderr.splitlines() if "P2PFL" in line]


def install_own(folder, version):
    (folder / "libp2p").mkdir()
    (folder / "libp2p" / "__init__.py").write_text("is_own = True")
    (folder / f"libp2p-{version}.dist-info").mkdir()
    about = f"Name: libp2p\nVersion: {version}\n"
    (folder / f"libp2p-{version}.dist-info" / "METADATA").write_text(about)


def test_an_own_libp2p_of_the_tested_version_is_used(tmp_path):
    install_own(tmp_path, TESTED)
    assert run(PROGRAM, tmp_path) == (f"True {TESTED}", [])


def test_peers_leave_another_version_to_other_programs(tmp_path):
    install_own(tmp_path, "0.7.0")
    output, [warning] = run(PROGRAM, tmp_path)
    assert output == f"False {TESTED}"
    assert f"installed libp2p 0.7.0, so this process uses the bundled {TESTED}" in warning
    assert run("import p2pfl_torrent, libp2p; print(libp2p.is_own)", tmp_path) == ("True", [])


def test_a_program_that_has_imported_another_version_keeps_it(tmp_path):
    install_own(tmp_path, "0.7.0")
    output, [warning] = run(f"import libp2p{PROGRAM}", tmp_path)
    assert output == "True 0.7.0"
    assert f"its own libp2p 0.7.0, but p2pfl_torrent was tested only with {TESTED}" in warning


def test_a_folder_named_libp2p_is_no_installation(tmp_path):
    (tmp_path / "libp2p").mkdir()
    assert run(f"{PROGRAM}assert libp2p.new_host", tmp_path) == (f"False {TESTED}", [])


def test_the_backport_of_importlib_metadata_does_no_harm(tmp_path):
    """It removes methods from Python's own finder."""
    program = f"import importlib_metadata{PROGRAM}print(importlib_metadata.version('libp2p'))"
    assert run(program, tmp_path) == (f"False {TESTED}\n{TESTED}", [])


def test_the_bundle_works_in_a_zip_file(tmp_path):
    packages = next(resources.files(PACKAGE).iterdir()).parents[1]
    archive = shutil.make_archive(str(tmp_path / "app"), "zip", packages, PACKAGE)
    program = f"{PROGRAM}assert 'app.zip' in libp2p.__file__"
    assert run(program, tmp_path / archive) == (f"False {TESTED}", [])
