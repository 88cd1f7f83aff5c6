"""Files that are too large get a clear refusal, or are read in parts."""

import os
import tracemalloc

import pytest

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.core.record.record_file import MAGIC, VerificationError
from p2pfl_torrent.learning.export.base_files import INDEX_FILE, BaseFiles
from p2pfl_torrent.peer.export.model_record import MAX_RECORD_BYTES, verify_files
from p2pfl_torrent.runlog import RunLogError
from p2pfl_torrent.runlog.log_reader import MAX_LINE, LineTail
from p2pfl_torrent.system.files import MAX_READ_BYTES, read_file, resize
from testnet.plans.fleet_schema import read_toml
from testnet.testnet_errors import DescriptionError


def sparse(path, size, start=b""):
    with path.open("wb", buffering=0) as file:
        file.write(start)
        resize(file.fileno(), size)
    return path


@pytest.mark.parametrize(
    ("form", "piece"),
    [("{}a = 1", "a."), ("[{}a]", '"=#\\"" . '), ("b = {{{}a = 1}}", "'a'."), ("b = {}", "9"),
     ("b = [1, -1{}]", "_9"), ("b = 0x{}", "f"), ("b = [ # c\n{}]", "9")],
)  # fmt: skip
def test_long_keys_and_numbers_in_toml_are_refused(form, piece, tmp_path) -> None:
    (file := tmp_path / "fleet.toml").write_text(form.format(piece * 3))
    assert read_toml(file)
    file.write_text(form.format(piece * 40_000))
    with pytest.raises(DescriptionError, match=r"fleet.toml: line \d has a \w+ of more than"):
        read_toml(file)


@pytest.mark.parametrize("start", ["9", "0x"])
@pytest.mark.parametrize("key", ["rounds", "federate.join_timeout", "chunk.num_chunks"])
def test_long_numbers_in_yaml_are_refused(key, start, tmp_path) -> None:
    (file := tmp_path / "swarm.yaml").write_text(f"{key}: {start}{'9' * 5000}")
    with pytest.raises(ConfigError, match=key):
        PeerConfig.load(file)


def test_a_log_is_not_read_beyond_a_line_that_is_too_long(tmp_path) -> None:
    lines = LineTail(sparse(tmp_path / "log", 16 * MAX_LINE, b"first\n")).poll()
    tracemalloc.start()
    try:
        assert next(lines) == (1, b"first")
        with pytest.raises(RunLogError, match="line 2 is too long"):
            next(lines)
        assert tracemalloc.get_traced_memory()[1] < 3 * MAX_LINE
    finally:
        tracemalloc.stop()


def test_a_huge_record_is_refused(tmp_path) -> None:
    record = sparse(tmp_path / "record", MAX_RECORD_BYTES + 1, MAGIC)
    with pytest.raises(VerificationError, match="too large"):
        verify_files(tmp_path / "model", record)


@pytest.mark.parametrize("text", [b"", b"[]", b'{"weight_map": 1}', b"[" * 100_000], ids=len)
def test_a_wrong_index_of_shards_is_refused(text, tmp_path) -> None:
    sparse(tmp_path / INDEX_FILE, len(text) or MAX_READ_BYTES + 1, text)
    with pytest.raises(ConfigError, match="cannot be read" if text else "too large"):
        BaseFiles(tmp_path)


def test_a_device_is_not_read() -> None:
    with pytest.raises(OSError, match="too large"):
        read_file(os.devnull)
