"""``python -m testnet image``, without building anything."""

import io
import tarfile
from argparse import Namespace
from pathlib import Path

import pytest
from rich.console import Console

from testnet.commands.image import run
from testnet.image import ensure
from testnet.testnet_errors import DescriptionError, Unavailable
from tests.testnet.engine_here import needs_engine, needs_image


def arguments(action: str, **values: object) -> Namespace:
    return Namespace(
        **{"action": action, "wheelhouse": None, "cuda": False, "base": "", "yes": False, **values}
    )


def test_the_context_is_written_to_a_pipe(
    capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(arguments("context")) == 0
    with tarfile.open(fileobj=io.BytesIO(capfdbinary.readouterr().out)) as tar:
        assert "Dockerfile" in tar.getnames()
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    with pytest.raises(DescriptionError, match="pipe it"):
        run(arguments("context"))


def test_an_empty_wheelhouse_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(DescriptionError, match="no wheels"):
        run(arguments("build", wheelhouse=tmp_path))


def test_without_an_engine_it_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("docker")
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere/docker.sock")
    with pytest.raises(Unavailable, match=r"No Docker engine answers at unix:///nowhere"):
        run(arguments("build", yes=True))


def test_without_the_package_it_says_which(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "docker", None)
    with pytest.raises(Unavailable, match="pip install 'docker"):
        run(arguments("build", yes=True))


@pytest.mark.docker
@needs_engine
def test_nothing_is_built_without_consent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("testnet.image.fingerprint", lambda cuda: "of another version")
    with pytest.raises(Unavailable, match="add --yes"):
        run(arguments("build"))
    with pytest.raises(Unavailable, match="python -m testnet image build"):
        ensure(Console(), yes=False)


@pytest.mark.docker
@needs_image
def test_an_existing_image_is_not_built_again(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments("build", yes=True)) == 0
    assert "is up to date" in capsys.readouterr().out
    assert ensure(Console(), yes=False).startswith("sha256:")
