"""Continues swarms started by released versions, as ``scripts/record_swarms.py`` recorded them."""

import json
from pathlib import Path

import pytest
from safetensors import deserialize
from safetensors.numpy import load_file

from p2pfl_torrent import P2PFLError, RoundFinished
from p2pfl_torrent.core.model.layered_files import LayeredFiles
from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.peer.export.model_record import verify_files
from p2pfl_torrent.runlog import read_events
from scripts.record_swarms import CONTINUED, RECORDED_ROUNDS, SAME, SWARMS, TOTAL_ROUNDS, run_swarm
from tests.compatibility.archives import FORMATS, each_recorded, unpack

pytestmark = pytest.mark.filterwarnings("ignore:This run began as an open swarm")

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
WITH_REMAINDERS = [each for each in ARCHIVES if each.values[0].match("format-3/*layers*")]


def logged_rounds(folder: Path) -> dict[Path, list[int]]:
    """The round numbers in each peer's ``metrics.json``."""
    return {
        path: [each["round"] for each in json.loads(path.read_text(encoding="utf-8"))["rounds"]]
        for path in folder.glob("*/run/metrics.json")
    }


def stored_bits(path: Path) -> dict[str, object]:
    """Return the type, shape and bytes of each tensor in a file."""
    return dict(deserialize(path.read_bytes()))


def first_state_dir(folder: Path) -> Path:
    return min(folder.glob("*/state"))


@pytest.mark.filterwarnings("ignore:An earlier version of p2pfl-torrent has begun this swarm")
@pytest.mark.filterwarnings("ignore:This site's statistics")  # each peer has inputs of its own
@pytest.mark.parametrize("archive", ARCHIVES)
async def test_a_recorded_swarm_continues_to_its_last_round(archive: Path, tmp_path: Path) -> None:
    logged = logged_rounds(unpack(archive, tmp_path))
    has_record = (first_state_dir(tmp_path) / "record.log").exists()
    reports = await run_swarm(tmp_path, TOTAL_ROUNDS)
    rounds = list(range(RECORDED_ROUNDS + 1, TOTAL_ROUNDS + 1))
    assert [[report.round for report in of_peer] for of_peer in reports] == [rounds] * len(reports)
    assert {report.closed_by for of_peer in reports for report in of_peer} == {"complete"}
    assert len({of_peer[-1].model_hash for of_peer in reports}) == 1
    if "noise" in archive.name:  # the account includes the recorded rounds
        assert {of_peer[-1].privacy.updates for of_peer in reports} == {TOTAL_ROUNDS}
    if archive.match("*-0eb914d9/*scaffold*"):  # the results with which that release continues
        final = load_file(first_state_dir(tmp_path) / "checkpoints" / "round-6.safetensors")
        assert final["0.weight"] == pytest.approx(-31)
        assert final["0.weight:c"] == pytest.approx(23 / 3)
        assert final["1.running_mean"] == pytest.approx(-4573.9536)
    if "bfloat16" in archive.name:
        last = first_state_dir(tmp_path) / "checkpoints" / "round-6.safetensors"
        assert stored_bits(last) == stored_bits(tmp_path / CONTINUED)
    for path, after in logged_rounds(tmp_path).items():
        assert after[-len(rounds) :] == rounds
        assert set(after).issuperset(logged.get(path, []))  # a killed peer may have logged fewer
    model = tmp_path / "model.safetensors"
    exported = export_model(first_state_dir(tmp_path), model)
    verified = verify_files(model, exported.record)
    signed = list(range(1, TOTAL_ROUNDS + 1)) if has_record else rounds
    assert [each.round for each in verified.rounds if each.counted] == signed
    assert len(verified.confirmed_by) == len(reports)


@pytest.mark.slow
@pytest.mark.seeds(20)
async def test_a_lead_that_restarts_waits_for_a_site_that_only_another_has_seen(tmp_path):
    unpack(Path(__file__).parent / "format-3-6b3dba65" / "killed-auto-layers.tar.xz", tmp_path)
    reports = await run_swarm(tmp_path, RECORDED_ROUNDS + 1)
    assert {report.closed_by for (report,) in reports} == {"complete"}


@each_recorded("killed-large-reduce.tar.xz")
async def test_a_recorded_swarm_gets_line_scales_after_its_open_round(path, tmp_path, monkeypatch):
    rounds = {True: set(), False: set()}
    encode = LayeredFiles.encode_average

    def note_scales(files, slices, bases, depth):
        rounds[files.layout.has_line_scales].add(files._round)
        return encode(files, slices, bases, depth)

    monkeypatch.setattr(LayeredFiles, "encode_average", note_scales)
    unpack(path, tmp_path)
    await run_swarm(tmp_path, TOTAL_ROUNDS - 1)
    await run_swarm(tmp_path, TOTAL_ROUNDS)
    assert rounds[True] == {TOTAL_ROUNDS - 1, TOTAL_ROUNDS}
    assert rounds[False] <= {RECORDED_ROUNDS + 1}


@each_recorded("killed-compared.tar.xz")
async def test_a_recorded_swarm_refuses_a_long_value_that_has_changed(path, tmp_path, monkeypatch):
    monkeypatch.setitem(SAME, "columns", SAME["columns"][::-1])
    with pytest.raises(Exception, match="nursery") as raised:  # of one peer, or of both
        await run_swarm(unpack(path, tmp_path), TOTAL_ROUNDS)
    assert raised.group_contains(P2PFLError, match="columns is a value with the hash")


def mean_weight(state_dir: Path, round: int) -> float:
    path = state_dir / "checkpoints" / f"round-{round}.safetensors"
    return float(load_file(path)["0.weight"].mean())


@pytest.mark.parametrize("archive", WITH_REMAINDERS)
async def test_what_a_swarm_with_layers_has_stored_counts_at_most_once(
    archive: Path, tmp_path: Path
) -> None:
    state_dirs = sorted(unpack(archive, tmp_path).glob("*/state"))
    assert all((each / "remainder").is_dir() for each in state_dirs)
    before = mean_weight(state_dirs[0], RECORDED_ROUNDS)
    reports = await run_swarm(tmp_path, TOTAL_ROUNDS, trains=False)
    assert len({of_peer[-1].model_hash for of_peer in reports}) == 1
    owners = [owner for report in reports[0] for owner in report.owners]
    merged = [(owner.owner, owner.trained_round) for owner in owners if owner.merged]
    assert len(merged) == len(set(merged))
    assert not {owner.status for owner in owners} & {"refused", "another base"}

    # Peer n has lowered all weights by n + round in each round, and has n samples.
    numbers = range(1, len(state_dirs) + 1)
    was_killed = "killed" in archive.name
    rounds = range(1, RECORDED_ROUNDS + 1 + was_killed)
    trained = -sum(n * (n + round) for n in numbers for round in rounds) / sum(numbers)
    after = mean_weight(state_dirs[0], TOTAL_ROUNDS)
    assert trained < before / 0.9, "the recorded layers must have left out a good part"
    assert 1.01 * trained <= after <= 0.99 * before


@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")  # that the models differ
@each_recorded("cut-mesh.tar.xz")
async def test_a_mesh_that_a_deadline_has_cut_gets_one_model_again(
    path: Path, tmp_path: Path, processor_clock
) -> None:
    state_dirs = sorted(unpack(path, tmp_path).glob("*/state"))
    events = [logged.event for logged in read_events(tmp_path / "1" / "run")]
    *_, last = (event.report for event in events if isinstance(event, RoundFinished))
    assert last.closed_by == "deadline"
    assert any(owner.is_rebased for owner in last.owners)
    before = [mean_weight(each, RECORDED_ROUNDS) for each in state_dirs]
    assert before[0] != before[1]

    reports = await run_swarm(tmp_path, TOTAL_ROUNDS)
    rounds = list(range(RECORDED_ROUNDS + 1, TOTAL_ROUNDS + 1))
    assert [[report.round for report in of_peer] for of_peer in reports] == [rounds] * len(reports)
    assert len({of_peer[-1].model_hash for of_peer in reports}) == 1

    # Peer n lowers all weights by n + round in each round, and has n samples.
    numbers = range(1, len(state_dirs) + 1)
    trained = -sum(n * (n + round) for n in numbers for round in rounds) / sum(numbers)
    assert mean_weight(state_dirs[0], TOTAL_ROUNDS) == pytest.approx(before[1] + trained, rel=0.02)
    for state_dir in state_dirs[:2]:
        model = state_dir.with_name("model.safetensors")
        verified = verify_files(model, export_model(state_dir, model).record)
        assert len(verified.confirmed_by) == len(reports)
