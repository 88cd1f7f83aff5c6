"""No type is first used by msgspec in two threads at once, which crashes the interpreter."""

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TYPE_POSITIONS = {"Decoder": 0, "convert": 1, "decode": None}  # or the keyword ``type``

THREADS = """
import os, sys, threading
from p2pfl_torrent import PeerConfig

for start in range(5):
    if not os.fork():
        sys.setswitchinterval(1e-5)
        gate = threading.Barrier(8)
        build = lambda: (gate.wait(), PeerConfig.from_mapping({"federate": {"client_num": 8}}))
        threads = [threading.Thread(target=build) for _ in range(8)]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
        os._exit(0)
    assert os.wait()[1] == 0
"""


def unprepared_lines(source: str) -> Iterator[int]:
    """The lines that give msgspec a type without ``prepared``, or import it so that this misses."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("msgspec"):
            if {alias.name for alias in node.names} & {*TYPE_POSITIONS, "json", "msgpack"}:
                yield node.lineno
        if not isinstance(node, ast.Call):
            continue
        names = ast.unparse(node.func).split(".")
        if names[0] != "msgspec" or names[-1] not in TYPE_POSITIONS:
            continue
        position = TYPE_POSITIONS[names[-1]]
        kinds = [keyword.value for keyword in node.keywords if keyword.arg == "type"]
        kinds += [] if position is None else node.args[position : position + 1]
        if not all(ast.unparse(kind).startswith("prepared(") for kind in kinds):
            yield node.lineno


@pytest.mark.thorough
def test_every_type_for_msgspec_is_prepared() -> None:
    found = [
        f"{path.relative_to(ROOT)}:{line}: write prepared(TYPE), from core.decoding"
        for package in ("p2pfl_torrent", "testnet")
        for path in (ROOT / package).rglob("*.py")
        if path != ROOT / "p2pfl_torrent/core/decoding.py"
        and "msgspec" in (source := path.read_text(encoding="utf-8"))
        for line in unprepared_lines(source)
    ]
    assert not found


@pytest.mark.parametrize(
    "line",
    [
        "msgspec.convert(data, Kind)",
        "msgspec.json.decode(data, type=Kind)",
        "msgspec.msgpack.Decoder(Kind).decode(data)",
        "from msgspec.json import decode",
    ],
)
def test_an_unprepared_type_is_found(line: str) -> None:
    assert list(unprepared_lines(line)) == [1]


@pytest.mark.thorough
def test_threads_build_their_first_configurations_at_once() -> None:
    subprocess.run([sys.executable, "-W", "ignore", "-c", THREADS], check=True)
