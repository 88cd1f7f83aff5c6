"""Frames that earlier releases have stored, the canonical frame, and a Python without zstd."""

import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model import zstd_frames
from tests.core.model.zstd_forgery import zeros

ROOT = Path(__file__).parents[3]
BLOCK = 128 << 10
STORED_CONTENT = b"".join(b"%d sites share %d chunks. " % (k, k * k) for k in range(12))
STORED_CONTENT += bytes(2 * BLOCK)
STORED_FRAME = bytes.fromhex(  # by the package zstandard 0.26.0, at level 19
    "28b52ffda02c010400d4020072c30b10a0edf835cea92adfb6ac489365fe4fb5e0e2fadf9c6573b6f06022087fcf58"
    "f167e8e6e24aa9a91e5a9dad20ebd417a810a0ddff0d908342eb10160612b4fbffff9f01d0fe5475dbf949fa781f7c"
    "947cc137d6c296020200100063090000"
)


def test_a_frame_that_an_earlier_release_has_stored_opens() -> None:
    assert zstd_frames.unpack(STORED_FRAME, len(STORED_CONTENT)) == STORED_CONTENT


LENGTHS = st.sampled_from([0, 1, 7, 8, 9, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 3])


@given(st.lists(st.tuples(st.sampled_from([b"\0", b"a", b"\0b"]), LENGTHS), max_size=5))
def test_libzstd_reads_the_canonical_frame(runs: list[tuple[bytes, int]]) -> None:
    content = b"".join(value * count for value, count in runs)
    frame = zstd_frames.pack_canonically(content)
    assert zstd_frames.unpack(frame, len(content)) == content
    assert len(frame) <= zstd_frames.largest_frame(len(content))


@pytest.mark.parametrize("count", range(1, 12))
def test_no_run_of_zeros_makes_the_canonical_frame_longer(count: int) -> None:
    content = (b"a" + bytes(count)) * 1000
    assert len(zstd_frames.pack_canonically(content)) <= len(
        zstd_frames.pack_canonically(b"a" * len(content))
    )


@pytest.mark.parametrize("length", [BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK])
def test_a_frame_must_end_with_its_file_wherever_a_step_of_reading_ends(length: int) -> None:
    frames = (zstd_frames.pack_canonically(b"a" * size) for size in range(length - 30, length))
    frame = next(each for each in frames if len(each) == length)
    size = int.from_bytes(frame[6:14], "little")
    assert zstd_frames.unpack(frame, size) == b"a" * size
    with pytest.raises(RemoteProtocolError, match="more bytes follow it"):
        zstd_frames.unpack(frame + b"\0", size)
    with pytest.raises(RemoteProtocolError, match="it is cut short"):
        zstd_frames.unpack(frame[:-1], size)


def run_python(program: str) -> str:
    command = [sys.executable, "-c", program]
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


WITH_LITTLE_MEMORY = """
import resource, psutil
from p2pfl_torrent.core.model import zstd_frames
limit = psutil.Process().memory_info().vms + (32 << 20)
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
print(zstd_frames.unpack({frame!r}, {size}) == bytes({size}))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_AS")
def test_a_window_of_a_gigabyte_is_not_allocated() -> None:
    """``tracemalloc`` does not see what libzstd allocates."""
    size = 1 << 20
    frame = zeros(size, declared=size, window_log=30)
    assert run_python(WITH_LITTLE_MEMORY.format(frame=frame, size=size)) == "True\n"


WITHOUT_ZSTD = """
import sys
sys.modules["_zstd"] = None
sys.modules.pop("compression.zstd", None)
vars(sys.modules.get("compression", sys)).pop("zstd", None)

import torch
from p2pfl_torrent import ConfigError, Peer, PeerConfig
from p2pfl_torrent.cli.machine_checks import check_extras
from tests.system.whole_runs import hash_of_run

hash_of_run("int8 in reduce")
print(*(each for each in check_extras() if each.name == "zstd"))
try:
    Peer(PeerConfig().with_values(chunk__zstd_level=3), torch.nn.Linear(2, 2))
except ConfigError as error:
    print(error)
"""


@pytest.mark.slow
def test_a_python_without_zstd_refuses_only_the_key() -> None:
    diagnosis, refusal = run_python(WITHOUT_ZSTD).splitlines()
    assert "'missing'" in diagnosis
    assert refusal.startswith("chunk.zstd_level is 3, but this Python lacks compression.zstd: use ")
