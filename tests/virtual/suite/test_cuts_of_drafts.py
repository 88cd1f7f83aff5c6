"""A power cut while averages go into the checkpoint loses no finished round."""

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import Cut
from tests.virtual.early_merges import STEP
from tests.virtual.power_cuts import run_against_kill, run_uncut, uncut_case
from tests.virtual.runner import open_runner

pytestmark = pytest.mark.slow

MOMENTS = {
    "a step": rf"s0 SYNC (\d+): {STEP}\n",
    "the draft's sync": r"s0 SYNC (\d+): round-3.tmp\n",
    "the round's end": r"(?s)s0 SYNC \d+: round-2.tmp\n.*?s0 SYNC (\d+): published.manifest",
}


@pytest.fixture(scope="module")
def run():
    with open_runner("tests.virtual.early_merges") as run:
        yield run


@pytest.mark.parametrize(
    ("settings", "moment", "hits_all", "loss"),
    [
        ("default", "a step", True, "everything"),
        ("default", "a step", True, "some"),
        ("default", "a step", False, "contents"),
        ("default", "a step", False, "nothing"),
        ("default", "the draft's sync", True, "some"),
        ("default", "the round's end", True, "contents"),
        ("secure sums", "a step", False, "some"),
        ("noise", "a step", True, "some"),
    ],
)
def test_sites_go_on_in_the_round_of_the_cut(run, settings, moment, hits_all, loss):
    uncut = "\n".join(run_uncut(run, settings).log)
    cut = Cut(int(re.findall(MOMENTS[moment], uncut)[-1]), 0.0, hits_all, loss)
    outcome = run_against_kill(run, replace(uncut_case(settings), cut=cut))
    log = "\n".join(outcome.log)
    print(log)
    before, _, after = log.partition("FAULT")
    assert re.search(rf"(?s)s0 SYNC \d+: {STEP}\n.*s0 SYNC \d+: round-2.tmp\n", before)
    assert not outcome.missed
    assert not outcome.problems
    assert set(re.findall(r"PROGRAM: training, round (\d)", after)) <= {"3"}
