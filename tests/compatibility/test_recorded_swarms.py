"""Continues swarms started by released versions, as ``scripts/record_swarms.py`` recorded them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from scripts.record_swarms import RECORDED_ROUNDS, SWARMS, TOTAL_ROUNDS, run_swarm
from tests.compatibility.archives import FORMATS, unpack

# Protected swarms get advice on their settings, such as that two of three sites can read the third.
ADVISED = pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
ARCHIVES = [
    pytest.param(
        path,
        id=f"{folder.name}-{path.name}",
        marks=[ADVISED] if "secure" in name or "noise" in name else [],
    )
    for folder in FORMATS
    for name in SWARMS
    for path in folder.glob(f"{name}.tar.xz")
]


def logged_rounds(folder: Path) -> dict[Path, list[int]]:
    """The round numbers in each peer's ``metrics.json``."""
    return {
        path: [each["round"] for each in json.loads(path.read_text(encoding="utf-8"))["rounds"]]
        for path in folder.glob("*/run/metrics.json")
    }


@pytest.mark.filterwarnings("ignore:An earlier version of p2pfl-torrent has begun this swarm")
@pytest.mark.parametrize("archive", ARCHIVES)
async def test_a_recorded_swarm_continues_to_its_last_round(archive: Path, tmp_path: Path) -> None:
    logged = logged_rounds(unpack(archive, tmp_path))
    reports = await run_swarm(tmp_path, TOTAL_ROUNDS)
    rounds = list(range(RECORDED_ROUNDS + 1, TOTAL_ROUNDS + 1))
    assert [[report.round for report in of_peer] for of_peer in reports] == [rounds] * len(reports)
    assert {report.closed_by for of_peer in reports for report in of_peer} == {"complete"}
    assert len({of_peer[-1].model_hash for of_peer in reports}) == 1
    if "noise" in archive.name:  # the account includes the recorded rounds
        assert {of_peer[-1].privacy.updates for of_peer in reports} == {TOTAL_ROUNDS}
    for path, after in logged_rounds(tmp_path).items():
        assert after[-len(rounds) :] == rounds
        assert set(after).issuperset(logged.get(path, []))  # a killed peer may have logged fewer
