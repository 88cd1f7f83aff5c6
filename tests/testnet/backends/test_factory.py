"""Creating the back end of a plan, and the message if a package is missing."""

import sys
from pathlib import Path

import pytest

from testnet.backends.factory import BACKEND_FACTORIES, open_backend
from testnet.backends.netns import NetnsBackend
from testnet.backends.plain_processes import ProcessBackend
from testnet.plans.description import BACKENDS
from testnet.testnet_errors import Unavailable
from tests.testnet.plans import a_plan


@pytest.mark.skipif(sys.platform != "linux", reason="these need Linux")
def test_the_plan_names_its_back_end(tmp_path: Path) -> None:
    assert isinstance(open_backend(a_plan(1), tmp_path), ProcessBackend)
    assert isinstance(open_backend(a_plan(1, backend="netns"), tmp_path), NetnsBackend)


def test_an_unknown_back_end_is_an_error() -> None:
    with pytest.raises(Unavailable, match=r"no back end 'vm': use one of process, netns, docker"):
        open_backend(a_plan(1, backend="vm"), Path())


def test_the_error_for_a_missing_package_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "testnet.backends.docker", None)
    with pytest.raises(Unavailable, match=r"back end docker needs .*: pip install 'docker"):
        open_backend(a_plan(1, backend="docker"), Path())


def test_every_back_end_of_a_file_can_be_opened() -> None:
    assert set(BACKEND_FACTORIES) == set(BACKENDS)
