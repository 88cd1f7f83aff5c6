"""Continues and verifies the studies that ``scripts/record_studies.py`` recorded."""

import json
from pathlib import Path

import pytest
import trio

from p2pfl_torrent.cli import main
from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.peer.export.model_record import verify_files
from scripts.record_studies import SITES, STUDIES, run_study, site_settings
from scripts.record_swarms import PATIENCE, RECORDED_ROUNDS, TOTAL_ROUNDS
from tests.compatibility.archives import FORMATS, each_recorded, unpack

pytestmark = pytest.mark.filterwarnings("ignore:This run began as an open swarm")

ARCHIVES = [path for each in FORMATS for name in STUDIES for path in each.glob(f"{name}.tar.xz")]


@pytest.fixture(params=ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def study(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Unpack a study into the working directory, and return the name of its archive."""
    monkeypatch.chdir(unpack(request.param, tmp_path))
    return request.param.name


@pytest.mark.filterwarnings("ignore:federate.secure_sums hides an update from any single member")
async def test_a_recorded_study_continues_with_its_own_files(study: str) -> None:
    with trio.fail_after(PATIENCE):
        sites = await run_study(TOTAL_ROUNDS)
    rounds = range(RECORDED_ROUNDS + 1, TOTAL_ROUNDS + 1)
    for site in sites:
        assert (site.statistics["n"], list(site.statistics["total"])) == (6, [3.0, 3.0])
        assert {round: each["correct"] for round, each in site.scores.items()} == {
            round: 6 * round for round in rounds
        }
        assert [report.closed_by for report in site.reports] == ["complete"] * len(rounds)
    assert len({site.reports[-1].model_hash for site in sites}) == 1

    model = Path("final.safetensors")
    exported = export_model(Path(site_settings()[0]["storage"]["state_dir"]), model)
    verified = verify_files(model, exported.record)
    drawn = [2 if "sampling" in study else len(SITES)] * TOTAL_ROUNDS
    # A site that resumes before it sees all others may draw itself as well. Its update must count.
    trained = sum(rounds[0] in site.trained for site in sites)
    drawn[RECORDED_ROUNDS] = max(drawn[RECORDED_ROUNDS], trained)
    assert [len(each.counted) for each in verified.rounds] == drawn
    assert len(verified.confirmed_by) == len(SITES)


def contains(current: object, released: object) -> bool:
    """Whether two JSON values are equal, apart from keys that were added."""
    if isinstance(released, dict):
        return all(key in current and contains(current[key], released[key]) for key in released)
    if isinstance(released, list):
        return len(current) == len(released) and all(map(contains, current, released, strict=True))
    return current == released


def test_an_exported_record_proves_what_it_did(study: str, capsys) -> None:
    assert main(["verify", "model.safetensors", "--json"]) == 0
    released = json.loads(Path("verified.json").read_text(encoding="utf-8"))
    assert contains(json.loads(capsys.readouterr().out), released)


@each_recorded("study-secure.tar.xz")
@pytest.mark.filterwarnings("ignore:federate.secure_sums hides an update from any single member")
async def test_the_next_run_includes_a_recorded_run(path: Path, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(unpack(path, tmp_path))
    assert main(["next", "swarm.yaml"]) == 0
    with trio.fail_after(PATIENCE):
        await run_study(1)
    model = Path("final.safetensors")
    exported = export_model(Path(site_settings()[1]["storage"]["state_dir"]), model)
    [earlier] = verify_files(model, exported.record).earlier_runs
    assert [len(each.counted) for each in earlier.rounds] == [len(SITES)] * RECORDED_ROUNDS
