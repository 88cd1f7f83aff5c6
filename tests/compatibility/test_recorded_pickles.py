"""Loads the objects that ``scripts/record_pickles.py`` pickled like users' model files."""

import pytest
import torch

from tests.compatibility.archives import each_recorded, unpack


def load(folder, name):
    return torch.load(folder / f"{name}.pt", weights_only=False)


@each_recorded("pickles.tar.xz")
def test_a_pickled_site_report_and_configuration_keep_their_values(path, tmp_path):
    unpack(path, tmp_path)
    site = load(tmp_path, "site")
    assert (site.steps_done, site.is_finished) == (2, True)
    report = load(tmp_path, "report")
    assert (report.round, report.closed_by, len(report.counted)) == (2, "complete", 2)
    assert "round 2" in str(report).lower()
    config = load(tmp_path, "config").with_values(peers=3)
    assert (config.swarm.name, config.rounds, config.peers) == ("pickled", 2, 3)
    assert type(config).from_mapping(config.to_mapping()) == config


@pytest.mark.slow
@pytest.mark.first_level
@pytest.mark.filterwarnings("ignore")  # the trainers' own
@pytest.mark.parametrize("kind", ["HuggingFaceCallback", "LightningCallback"])
@each_recorded("pickles.tar.xz")
def test_a_pickled_callback_loads_and_trains_unless_it_was_used(path, kind, tmp_path):
    recorder = pytest.importorskip("scripts.record_pickles")
    unpack(path, tmp_path)
    assert load(tmp_path, f"{kind}-used").reports == []
    for form in ("with-settings", "with-keys"):
        callback = load(tmp_path, f"{kind}-{form}")
        recorder.train_with(callback, tmp_path)
        assert [report.round for report in callback.reports] == [1, 2]
