"""Kernels are loaded in the background, and whatever fails leaves a peer with NumPy."""

import json
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from p2pfl_torrent.cli.machine_checks import check_extras
from p2pfl_torrent.core.model import kernels
from p2pfl_torrent.kernels import loading, replacements
from p2pfl_torrent.kernels.loading import MIN_MODEL_BYTES, SWITCH_VARIABLE, install_in_background
from tests.forked import ROOT, Program


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.delenv(SWITCH_VARIABLE)
    monkeypatch.setattr(kernels, "_installed", {})
    monkeypatch.setattr(loading._state, "loader", None)


def failure() -> str:
    messages = []
    install_in_background(MIN_MODEL_BYTES, messages.append).join()
    assert not kernels._installed
    (message,) = messages
    return message


def diagnosis() -> str:
    return next(f"{each.state}: {each.text}" for each in check_extras() if each.name == "kernels")


def test_callers_go_on_while_one_thread_loads(monkeypatch, compiled) -> None:
    is_compiled = threading.Event()
    monkeypatch.setattr(loading, "load", lambda: is_compiled.wait() and compiled)
    loader = install_in_background(MIN_MODEL_BYTES, pytest.fail)
    assert install_in_background(MIN_MODEL_BYTES, pytest.fail) is loader
    assert not kernels._installed
    is_compiled.set()
    loader.join()
    assert kernels._installed == compiled


def test_small_models_the_switch_and_a_missing_extra_load_nothing(monkeypatch) -> None:
    assert diagnosis().startswith("works")
    assert install_in_background(MIN_MODEL_BYTES - 1, pytest.fail) is None
    monkeypatch.setenv(SWITCH_VARIABLE, "off")
    assert install_in_background(MIN_MODEL_BYTES, pytest.fail) is None
    assert f"unset {SWITCH_VARIABLE}" in diagnosis()
    monkeypatch.delenv(SWITCH_VARIABLE)
    monkeypatch.setitem(sys.modules, "numba", None)
    assert install_in_background(MIN_MODEL_BYTES, pytest.fail) is None
    assert "pip install 'numba" in diagnosis()


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("raise ImportError('needs an older NumPy\\nin detail')", "needs an older NumPy"),
        ("import os; os._exit(11)", "ended with status 11"),
    ],
)
def test_a_broken_numba_is_reported(tmp_path, monkeypatch, source, cause) -> None:
    (tmp_path / "numba.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("p2pfl_torrent.kernels.cache.cache_paths", lambda: [tmp_path / "code"])
    assert cause in failure()


def test_kernels_with_wrong_bits_are_not_used(monkeypatch) -> None:
    def by_reciprocal(self, change, scale, first, second):
        first[:] = second[:] = change * (1 / scale)

    monkeypatch.setattr(replacements._Compiled, "divide_into", by_reciprocal)
    assert "wrong bits in progressive" in failure()
    assert diagnosis().startswith("missing: The compiled kernels cannot be used")


@pytest.mark.first_level
@pytest.mark.slow
def test_what_python_prints_is_not_taken_for_code(tmp_path, monkeypatch, compiled) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import atexit\nprint('Welcome', end='', flush=True)\natexit.register(print, 'Goodbye')"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("p2pfl_torrent.kernels.cache.cache_paths", lambda: [tmp_path / "code"])
    assert loading.load().keys() == compiled.keys()


def test_the_compiler_ends_with_its_parent() -> None:
    command = [sys.executable, "-m", "p2pfl_torrent.kernels.compiler"]
    done = subprocess.run(command, input=b"", capture_output=True, cwd=ROOT)
    assert (done.returncode, done.stdout, done.stderr) == (1, b"", b"")


@pytest.mark.slow
def test_peers_with_and_without_kernels_confirm_the_same_averages() -> None:
    with ExitStack() as stack:
        sites, bootstrap = [], []
        for number, switch in enumerate(("on", "off", "on")):
            arguments = "tests.kernels.training_site", str(number), *bootstrap
            site = stack.enter_context(Program(*arguments, environment={SWITCH_VARIABLE: switch}))
            sites.append(site)
            bootstrap = bootstrap or [site.stdout.readline().strip()]
        ends = [json.loads(site.stdout.readlines()[-1]) for site in sites]
    rounds, has_kernels, has_numba = zip(*ends, strict=True)
    assert has_kernels == (True, False, True)
    assert not any(has_numba)
    assert rounds[0] == rounds[1] == rounds[2]
    assert [each[1:] for each in rounds[0]] == [[False, 0], [True, 0]]


@pytest.mark.skipif(sys.platform != "linux", reason="needs prctl")
def test_a_process_without_executable_memory_is_told_why_it_has_no_kernels() -> None:
    program = """
import ctypes, sys
from p2pfl_torrent.kernels.loading import load
if ctypes.CDLL(None).prctl(65, 1, 0, 0, 0):  # PR_SET_MDWE
    sys.exit(77)
load()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, cwd=ROOT)
    if done.returncode == 77:
        pytest.skip("needs Linux 6.3")
    assert b"MemoryDenyWriteExecute" in done.stderr
