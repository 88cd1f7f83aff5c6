"""Files behave alike on all systems, also while they are open or mapped."""

import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl_torrent.store.mapped import map_file
from p2pfl_torrent.system import files

DATA = b"a\r\nb\n\x1ac"  # what Windows changes or stops at in a text file


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "Übung-模型"
    path.write_bytes(DATA)
    return path


def test_bytes_are_read_and_written_at_an_offset(path: Path) -> None:
    with files.open_file(path, "r+") as file:
        assert files.write_at(file.fileno(), memoryview(DATA), 10) == len(DATA)
        assert files.read_at(file.fileno(), 100, 0) == DATA + bytes(3) + DATA
        buffer = bytearray(9)
        assert files.read_into(file.fileno(), memoryview(buffer), 10) == len(DATA)
        assert buffer == DATA + bytes(2)
        assert files.read_at(file.fileno(), 1, 100) == b""


def test_threads_can_write_to_one_file(path: Path) -> None:
    with files.open_file(path, "w+") as file, ThreadPoolExecutor(4) as pool:
        write = lambda k: files.write_at(file.fileno(), memoryview(bytes([k]) * 999), 999 * k)  # noqa: E731
        list(pool.map(write, range(256)))
    assert files.read_file(path) == b"".join(bytes([k]) * 999 for k in range(256))


def test_peeking_leaves_the_offset_for_a_writer(path: Path) -> None:
    with files.open_file(path, "r+") as file:
        file.seek(0, os.SEEK_END)
        assert [files.peek_at(file.fileno(), 2, at) for at in (0, 6, 7)] == [b"a\r", b"c", b""]
        file.write(b"d")
    assert path.read_bytes() == DATA + b"d"


def test_a_mapped_file_is_removed_and_its_name_is_free_at_once(path: Path) -> None:
    view = map_file(path)
    files.remove(path)
    assert not path.exists()
    for leftover in path.parent.iterdir():  # as a store does when it is opened again
        files.remove(leftover)
    path.write_bytes(b"new")
    assert view == DATA
    del view
    assert list(path.parent.iterdir()) == [path]


def test_a_mapped_file_is_replaced(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "BUSY_SECONDS", 0)
    view, draft = map_file(path), path.with_suffix(".new")
    draft.write_bytes(b"new")
    files.replace(draft, path)
    assert (files.read_file(path), view) == (b"new", DATA)
    del view
    assert list(path.parent.iterdir()) == [path]


def test_a_missing_file_can_be_removed_but_not_opened(tmp_path: Path) -> None:
    files.remove(tmp_path / "none")
    with pytest.raises(FileNotFoundError):
        files.open_file(tmp_path / "none")


def test_a_temporary_directory_is_removed_although_a_file_is_mapped() -> None:
    with files.temporary_directory("p2pfl-test-") as directory:
        (directory / "inner").mkdir()
        (directory / "inner" / "file").write_bytes(DATA)
        view = map_file(directory / "inner" / "file")
    assert not directory.exists()
    assert view == DATA


def test_a_lock_lasts_until_its_file_is_closed_and_leaves_it_readable(path: Path) -> None:
    with files.open_file(path) as second:
        with files.open_file(path, "r+") as first:
            assert files.try_lock(first.fileno())
            assert not files.try_lock(second.fileno(), is_shared=True)
            assert second.readall() == DATA
        assert files.try_lock(second.fileno())


def test_a_private_file_is_created_once_and_needs_no_command(tmp_path: Path) -> None:
    flags = os.O_CREAT | os.O_EXCL | os.O_WRONLY
    os.close(files.open_descriptor(tmp_path / "key", flags, files.PRIVATE))
    assert files.command_to_make_private(tmp_path / "key") is None
    with pytest.raises(FileExistsError):
        files.open_descriptor(tmp_path / "key", flags, files.PRIVATE)


@pytest.mark.skipif(os.name != "nt", reason="only Windows has access lists")
def test_a_file_that_all_users_can_read_needs_a_command(tmp_path: Path) -> None:
    (tmp_path / "key").touch()
    subprocess.run(["icacls", tmp_path / "key", "/grant", "*S-1-1-0:R"], check=True)
    assert "icacls" in files.command_to_make_private(tmp_path / "key")


def test_a_file_is_extended_and_shortened(path: Path) -> None:
    with files.open_file(path, "r+") as file:
        files.resize(file.fileno(), 100)
        assert files.read_at(file.fileno(), 200, 0) == DATA.ljust(100, b"\0")
        files.resize(file.fileno(), 2)
    assert path.read_bytes() == DATA[:2]


@pytest.mark.skipif(os.name == "nt", reason="Windows frees the space at once")
def test_a_tight_disk_is_awaited_until_removed_files_are_freed(path: Path, monkeypatch) -> None:
    is_asked = threading.Event()
    closed = []

    def close() -> None:
        is_asked.wait(10)
        closed.append(path)

    def disk_usage(directory: Path) -> SimpleNamespace:
        is_asked.set()
        return SimpleNamespace(free=0)

    monkeypatch.setattr(files, "SLOW_TO_FREE", 1)
    monkeypatch.setattr(files, "open_file", lambda path: SimpleNamespace(close=close))
    monkeypatch.setattr(files.shutil, "disk_usage", disk_usage)

    files.remove_without_waiting(path)
    assert (path.exists(), closed) == (False, [])
    files.wait_for_room(path.parent, 1)
    assert closed == [path]


def test_a_private_file_replaces_another_only_on_request(path: Path) -> None:
    with pytest.raises(FileExistsError):
        files.write_private_file(path, b"secret")
    with files.open_file(path) as earlier:
        files.write_private_file(path, b"secret", overwrite=True)
        assert earlier.read() == DATA
    assert path.read_bytes() == b"secret"
    assert files.command_to_make_private(path) is None
