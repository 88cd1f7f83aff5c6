"""The released packages work without the rest of the repository."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml

from p2pfl_torrent import __version__

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("p2pfl_torrent", "testnet")
PEER = """
import sys, torch, p2pfl_torrent
assert "app.zip" in p2pfl_torrent.__file__
model = torch.nn.Linear(1, 1, bias=False)
with p2pfl_torrent.join(model, sys.argv[2:], rounds=1) as peer:
    for _ in peer.rounds():
        model.weight.data.fill_(float(sys.argv[1]))
        peer.exchange(num_samples=1)
print(round(model.weight.item(), 3))
"""

pytestmark = pytest.mark.timeout(400)  # several programs one after the other


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source distribution and from it the wheel, and return the unpacked wheel."""
    folder = tmp_path_factory.mktemp("distribution")
    build = [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(folder), str(ROOT)]
    subprocess.run(build, check=True, capture_output=True)
    [source] = folder.glob("*.tar.gz")
    [wheel] = folder.glob("*.whl")
    assert source.name == f"p2pfl_torrent-{__version__}.tar.gz"
    site = folder / "site"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    return site


def run(site: Path, folder: Path, *words: str) -> str:
    """Run ``python -m`` with the wheel's packages only, and return the output."""
    done = subprocess.run(
        [sys.executable, "-m", *words],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.thorough
def test_every_file_of_the_packages_is_in_the_wheel(installed: Path) -> None:
    for package in PACKAGES:
        ours, theirs = (
            {
                str(path.relative_to(root))
                for path in (root / package).rglob("*")
                if path.is_file() and "__pycache__" not in path.parts
            }
            for root in (ROOT, installed)
        )
        assert ours == theirs
    assert {path.name for path in installed.iterdir() if path.suffix != ".dist-info"} == {*PACKAGES}


@pytest.mark.thorough
def test_the_first_commands_of_a_new_user_work(installed: Path, tmp_path: Path) -> None:
    where = "from p2pfl_torrent import __file__; print(__file__)"
    (tmp_path / "where.py").write_text(where)
    assert run(installed, tmp_path, "where").startswith(str(installed))
    assert run(installed, tmp_path, "p2pfl_torrent", "--version").split()[1] == __version__
    assert "Wrote swarm.yaml" in run(installed, tmp_path, "p2pfl_torrent", "init", "--yes")
    output = run(installed, tmp_path, "p2pfl_torrent", "topology", "swarm.yaml")
    assert output.startswith("full: 2 peers")
    assert "20 peers" in run(installed, tmp_path, "testnet", "plan", "seed", "--clients", "20")


@pytest.mark.thorough
def test_the_description_for_package_indexes_has_no_relative_links(installed: Path) -> None:
    [about] = installed.glob("*.dist-info/METADATA")
    text = about.read_text(encoding="utf-8")
    assert "site.step(loss)" in text
    assert "the first swarm (`docs/tutorials/first-swarm.md`)" in text
    links = re.findall(r"\]\(([^)]*)\)", text)
    assert links
    assert all(link.startswith("https://") for link in links)


def test_the_citation_file_has_the_current_series() -> None:
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert __version__.startswith(f"{citation['version']}.")
    assert citation["license"] == "Apache-2.0"


@pytest.mark.thorough
def test_a_zipped_copy_without_text_files_trains(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        for path in (ROOT / "p2pfl_torrent").rglob("*.py"):
            archive.write(path, path.relative_to(ROOT))
        archive.writestr("app.py", PEER)
    with subprocess.Popen(
        [sys.executable, "-m", "app", "1"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": "app.zip"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as first:
        try:
            address = next(
                filter(None, map(re.compile(r"/ip4/127\S+/p2p/\S+").search, first.stdout))
            )
            output = run(tmp_path / "app.zip", tmp_path, "app", "3", address[0])
        finally:
            first.kill()
    assert output.splitlines()[-1] == "2.0"
