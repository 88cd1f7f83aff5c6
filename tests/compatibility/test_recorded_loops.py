"""Continues the loops with ``attach`` that ``scripts/record_loops.py`` stopped within a round."""

from __future__ import annotations

import numpy as np
import pytest
from safetensors.numpy import load_file

from scripts.record_loops import LOOPS, TOTAL_STEPS, checkpoint_of, run_loops
from scripts.record_studies import SITES
from tests.compatibility.archives import FORMATS, unpack

ARCHIVES = [path for each in FORMATS for name in LOOPS for path in each.glob(f"{name}.tar.xz")]


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_a_recorded_loop_ends_with_the_model_of_an_undisturbed_run(archive, tmp_path, monkeypatch):
    monkeypatch.chdir(unpack(archive, tmp_path))
    for site in run_loops():
        assert [(each.round, len(each.counted)) for each in site.reports] == [(2, 3), (3, 3)]
    trained = [-sum(n + step for step in range(1, TOTAL_STEPS + 1)) for n in SITES]
    for number in SITES:
        saved = load_file(checkpoint_of(number))["0.weight"]
        np.testing.assert_allclose(saved, np.average(trained, weights=SITES), rtol=1e-6)
