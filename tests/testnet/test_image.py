"""The image: its build context, its hash, and an interrupted build."""

import contextlib
import io
import re
import runpy
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import testnet
from p2pfl_torrent import __version__
from testnet import image
from testnet.engine import connect
from testnet.testnet_errors import BackendError
from tests.testnet.engine_here import needs_image

ROOT = Path(__file__).parents[2]


def context(wheelhouse: Path | None = None, *, cuda: bool = False) -> dict[str, str]:
    file = io.BytesIO()
    image.write_context(file, wheelhouse=wheelhouse, cuda=cuda)
    found = {}
    with tarfile.open(fileobj=io.BytesIO(file.getvalue())) as tar:
        for entry in tar:
            assert (entry.uid, entry.uname, entry.mtime) == (0, "", 0)
            content = tar.extractfile(entry)
            found[entry.name] = content.read().decode("utf-8", "replace") if content else ""
    return found


def test_the_context_has_the_package_and_its_requirements() -> None:
    files = context()
    assert files["packages/p2pfl_torrent/__init__.py"]
    assert files["packages/testnet/image.py"]
    assert not [name for name in files if "__pycache__" in name or name.startswith("/")]
    requirements = files["requirements.txt"].splitlines()
    assert any(line.startswith("torch") for line in requirements)
    assert any(line.startswith("scikit-learn") for line in requirements)
    assert not [line for line in requirements if line.startswith(("pytest", "docker"))]
    assert "torch==" in files["constraints.txt"]
    assert str(ROOT) not in "".join(files[name] for name in files if "/" not in name)


def test_the_context_has_the_bundled_libp2p_and_does_not_require_another() -> None:
    files = context()
    assert files["packages/p2pfl_torrent_bundled/libp2p/__init__.py"]
    assert [name for name in files if re.search(r"bundled/libp2p-.*/METADATA$", name)]
    assert "noiseprotocol" in files["requirements.txt"]
    assert "libp2p" not in files["requirements.txt"]


def test_the_context_for_cuda_asks_for_its_torch_and_a_compiler() -> None:
    arguments = {f"ARG TORCH_INDEX={image.CUDA_INDEX}", "ARG CUDA=yes"}
    assert arguments <= set(context(cuda=True)["Dockerfile"].splitlines())
    assert arguments.isdisjoint(context()["Dockerfile"].splitlines())


def test_the_package_in_the_image_has_this_version(tmp_path: Path) -> None:
    for name, text in context().items():
        if name.startswith("packages/p2pfl_torrent/"):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text, encoding="utf-8")
    module = runpy.run_path(str(tmp_path / "packages/p2pfl_torrent/version.py"))
    assert module["current_version"]() == __version__
    assert re.fullmatch(r"p2pfl-torrent:[\w.-]+", image.Recipe().tag)


def test_the_context_contains_the_wheels(tmp_path: Path) -> None:
    (tmp_path / "one-1-py3-none-any.whl").write_bytes(b"wheel")
    (tmp_path / "other.txt").write_bytes(b"")
    assert [name for name in context(tmp_path) if name.startswith("wheelhouse")] == [
        "wheelhouse",
        "wheelhouse/one-1-py3-none-any.whl",
    ]


def test_without_sources_the_installed_versions_are_required(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(testnet, "__path__", [str(tmp_path / "testnet")])
    lines = image._constraints().decode().splitlines()
    assert any(line.startswith("trio==") for line in lines)
    assert any(line.startswith("noiseprotocol==") for line in lines)
    assert not [line for line in lines if "+" in line]


@pytest.mark.thorough
def test_changing_the_dockerfile_changes_the_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = image.fingerprint()
    assert before == image.fingerprint()
    assert before != image.fingerprint(cuda=True)
    assert f"LABEL {image.SOURCES_LABEL}={before}" in context()["Dockerfile"]
    changed = tmp_path / "Dockerfile"
    changed.write_text(image.DOCKERFILE.read_text() + "\nENV A=1\n")
    monkeypatch.setattr(image, "DOCKERFILE", changed)
    assert image.fingerprint() != before


@pytest.fixture
def client() -> Iterator[Any]:
    client = connect()
    yield client
    client.close()


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.docker
@needs_image
def test_an_interrupted_build_leaves_nothing(
    client: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = image.find(client)
    tag = "p2pfl-torrent-test:cut"
    monkeypatch.setattr(image.Recipe, "tag", tag)
    dockerfile = tmp_path / "Dockerfile"
    monkeypatch.setattr(image, "DOCKERFILE", dockerfile)
    before = {one.id for one in client.containers.list(all=True)}

    dockerfile.write_text(f"FROM {base}\nRUN echo begun && sleep 600\n")
    with contextlib.closing(image.build_output(client, image.Recipe())) as cut:
        assert any(line == "begun" for line in cut)
        [begun] = {one.id for one in client.containers.list(all=True)} - before
        events = client.events(decode=True, filters={"event": "destroy", "container": begun})
    with contextlib.closing(events):
        assert next(events)["id"] == begun  # the engine cancels the build by itself

    dockerfile.write_text(f"FROM {base}\nRUN echo begun\n")
    try:
        assert "begun" in list(image.build_output(client, image.Recipe()))
        assert image.find(client) is not None
        assert {one.id for one in client.containers.list(all=True)} <= before
        dockerfile.write_text(f"FROM {base}\nRUN echo wrong >&2; exit 3\n")
        with pytest.raises(BackendError, match="wrong"):
            list(image.build_output(client, image.Recipe()))
    finally:
        client.images.remove(tag, force=True)


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.docker
@needs_image
def test_the_image_contains_nothing_about_its_builder(client: Any) -> None:
    found = client.images.get(image.find(client))
    assert found.attrs["Config"]["User"] not in ("", "0", "root")
    told = str(found.attrs["Config"]) + str(found.history())
    assert str(ROOT) not in told
    assert "PIP_" not in told
    assert "http_proxy" not in told.lower()


def test_added_packages_make_an_image_with_a_label_of_its_own() -> None:
    file = io.BytesIO()
    image.write_context(file, packages=["timm>=1"])
    with tarfile.open(fileobj=io.BytesIO(file.getvalue())) as tar:
        assert tar.extractfile("packages.txt").read() == b"timm>=1\n"
        assert f"={image.fingerprint()}-".encode() in tar.extractfile("Dockerfile").read()
    assert image.Recipe(packages=("timm",)).tag != image.Recipe(packages=("six",)).tag
