"""The released packages install with plain pip, and work without the rest of the repository."""

import base64
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
import yaml

from p2pfl_torrent import __version__
from p2pfl_torrent.overlay import bundled_libp2p
from scripts.torch_layer import FOR_GPUS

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


def build(kind: str, source: Path, folder: Path, **variables: str) -> subprocess.CompletedProcess:
    """Build with the environment variables of this process, or else with only these for pip."""
    kept = {k: v for k, v in os.environ.items() if not (variables and k.startswith("PIP_"))}
    return subprocess.run(
        [sys.executable, "-m", "build", "--no-isolation", kind, "--outdir", folder, source],
        env={**kept, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source distribution, and from it the wheel, for which pip has no index."""
    folder = tmp_path_factory.mktemp("distribution")
    done = build("--sdist", ROOT, folder)
    assert done.returncode == 0, done.stdout
    name = f"p2pfl_torrent-{__version__}"
    shutil.unpack_archive(folder / f"{name}.tar.gz", folder)
    (folder / "pins.txt").write_text("libp2p==0.7.0")  # for a user's own libp2p
    settings = {"PIP_CONFIG_FILE": os.devnull, "PIP_CONSTRAINT": str(folder / "pins.txt")}
    done = build("--wheel", folder / name, folder, PIP_NO_INDEX="1", **settings)
    assert done.returncode == 0, done.stdout
    [built] = folder.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def installed(wheel: Path) -> Path:
    """Return the unpacked wheel."""
    shutil.unpack_archive(wheel, wheel.with_name("site"), "zip")
    return wheel.with_name("site")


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
    folders = {path.name for path in installed.iterdir() if path.suffix != ".dist-info"}
    assert folders == {*PACKAGES, bundled_libp2p.PACKAGE}


@pytest.mark.first_level
@pytest.mark.thorough
def test_the_wheel_has_libp2p_with_its_licences_and_without_its_examples(installed: Path) -> None:
    library, about = sorted((installed / bundled_libp2p.PACKAGE).iterdir())
    assert (library.name, about.name) == ("libp2p", "libp2p-0.8.1.dist-info")
    listed = metadata.Distribution.at(about).files
    assert {"LICENSE-APACHE", "LICENSE-MIT"} <= {file.name for file in listed}
    for file in filter(lambda file: file.hash, listed):
        digest = hashlib.new(file.hash.mode, file.read_binary()).digest()
        assert base64.urlsafe_b64encode(digest).decode().rstrip("=") == file.hash.value


def link_torch(packages: Path) -> None:
    """Give an environment this one's torch, whose installation would take gigabytes."""
    for distribution in metadata.distributions():
        if distribution.name == "torch" or FOR_GPUS.match(distribution.name):
            for name in {file.parts[0] for file in distribution.files} - {".."}:
                if not (packages / name).exists():  # NVIDIA's packages share a folder
                    (packages / name).symlink_to(distribution.locate_file(name))


@pytest.mark.first_level
@pytest.mark.slow
def test_plain_pip_installs_the_wheel_and_the_program_of_the_readme_runs(
    wheel: Path, tmp_path: Path
) -> None:
    """It takes the index's latest releases, as users do, and has no compiler."""
    venv.create(tmp_path / "venv", with_pip=True, symlinks=True)
    link_torch(Path(sysconfig.get_path("purelib", "venv", {"base": tmp_path / "venv"})))
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (tmp_path / "mine.py").write_text(re.findall(r"```python\n(.*?)```", readme, re.DOTALL)[0])
    variables = {**os.environ, "CC": "false", "CXX": "false", "PIP_COMPILE": "0", "PYTHONPATH": ""}
    for program, *arguments in (
        ("pip", "install", wheel),
        ("pip", "check"),
        ("p2pfl-torrent", "run", "--peers", "2", "--run-dir", "logs", "mine.py"),
    ):
        command = [tmp_path / "venv" / "bin" / program, *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
    first, second = (
        [each["model_hash"] for each in json.loads(file.read_bytes())["rounds"]]
        for file in tmp_path.glob("logs/peer-*/metrics.json")
    )
    assert len(first) == 20
    assert first == second


@pytest.mark.first_level
@pytest.mark.thorough
@pytest.mark.parametrize("has_forgery", [False, True])
def test_a_build_without_the_right_libp2p_names_the_settings(
    has_forgery: bool, tmp_path: Path
) -> None:
    if has_forgery:
        with zipfile.ZipFile(tmp_path / "libp2p-0.8.1-py3-none-any.whl", "w") as archive:
            archive.writestr("libp2p/__init__.py", "")
    settings = {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path)}
    done = build("--wheel", ROOT, tmp_path / "dist", **settings)
    assert done.returncode != 0
    assert ("DO NOT MATCH THE HASHES" in done.stdout) == has_forgery
    assert "Set PIP_INDEX_URL for a private index, HTTPS_PROXY for a proxy" in done.stdout
    assert "Traceback" not in done.stdout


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
    assert "the demo, step by step (`docs/tutorials/first-swarm.md`)" in text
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
