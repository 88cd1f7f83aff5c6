"""The machine code is made once, and never read from a damaged file."""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfl_torrent.kernels import cache


@pytest.mark.parametrize("damage", [lambda b: b"", lambda b: b[:-1], lambda b: b + bytes(99)])
def test_a_damaged_file_is_replaced(tmp_path, damage) -> None:
    path = tmp_path / "new" / "code"
    assert cache.cached([path], lambda: b"first", 0) == b"first"
    path.write_bytes(damage(path.read_bytes()))
    assert cache.cached([path], lambda: b"second", 0) == b"second"
    assert cache.cached([path], pytest.fail, 0) == b"second"


def test_places_that_cannot_be_written_are_skipped(tmp_path) -> None:
    (tmp_path / "file").touch()  # unlike a read-only directory, it also stops root
    paths = [tmp_path / "file" / "code", tmp_path / "code"]
    assert cache.cached(paths[:1], lambda: b"not kept", 0) == b"not kept"
    assert cache.cached(paths, lambda: b"kept", 0) == cache.cached(paths, pytest.fail, 0) == b"kept"


def test_a_second_caller_waits_for_the_first(tmp_path, monkeypatch) -> None:
    paths, is_making, is_waiting = [tmp_path / "code"], threading.Event(), threading.Event()
    monkeypatch.setattr(cache.time, "sleep", lambda seconds: is_waiting.set())

    def make() -> bytes:
        is_making.set()
        assert is_waiting.wait(60)
        return b"code"

    with ThreadPoolExecutor() as pool:
        first = pool.submit(cache.cached, paths, make, 0)
        is_making.wait()
        assert cache.cached(paths, pytest.fail, 60) == first.result() == b"code"


def test_machines_that_share_a_home_have_files_of_their_own(monkeypatch) -> None:
    here = cache.cache_paths()
    monkeypatch.setattr(cache, "processor", lambda: ("system", "another processor", ""))
    assert set(here).isdisjoint(cache.cache_paths())


@pytest.mark.skipif(sys.platform == "win32", reason="files have no modes")
@pytest.mark.parametrize("is_foreign", [False, True], ids=["writable by all", "another user's"])
def test_code_that_another_user_could_have_written_is_not_run(tmp_path, is_foreign) -> None:
    paths = [tmp_path / "first", tmp_path / "second"]
    cache.cached(paths, lambda: b"planted", 0)
    if not is_foreign:
        paths[0].chmod(0o666)
    elif os.geteuid() == 0:
        os.chown(paths[0], 54321, -1)
    else:
        pytest.skip("needs root")
    assert cache.cached(paths, lambda: b"own", 0) == cache.cached(paths, pytest.fail, 0) == b"own"
