"""Ordinary swarms with a deadline keep their training; ``figures.py`` explains the figures."""

import re
from dataclasses import replace
from typing import NamedTuple

import pytest

from tests.virtual.cases import KBIT, Link
from tests.virtual.deadline_cases import DELTA, LAYERS
from tests.virtual.missed_rounds import missed_rounds_case
from tests.virtual.scene_cases import ATTACH, RING, SCENES, fast, mishap, scene

pytestmark = pytest.mark.slow


class Limits(NamedTuple):
    """Each is just beyond the worst of three seeds, and the time is 5 % above it.

    ``points_lost`` are below the undisturbed score. They are many if the rare digits suffer.
    """

    seconds: float
    kept: float = 0.98
    kept_of_others: float = 0.98
    points_lost: float = 1


LIMITS = {
    "two": Limits(112),
    "two, a link drops": Limits(183, kept=0.96, points_lost=3),
    "two, a slow lead": Limits(243),
    "two, a laptop sleeps": Limits(176),
    "three, a late lead": Limits(116),
    "three, a link drops": Limits(140, kept=0.97, kept_of_others=0.85, points_lost=12),
    # The jammed uplinks need a minute for a manifest, and all sites wait for the common model.
    "three, most links drop": Limits(422, kept=0.85, kept_of_others=0.7, points_lost=10),
    "three, a slow machine": Limits(170, points_lost=26),
    "five, a lead hangs": Limits(126),
    "five, a kill": Limits(128, kept_of_others=0.85, points_lost=21),
    "ring, a slow link": Limits(222, kept_of_others=0.62, points_lost=10),
    "ring, a slow downlink": Limits(196, kept_of_others=0.72, points_lost=11),
    "ring, a slow machine": Limits(173, points_lost=10),
}
FIRST_LEVEL = (
    "two, a link drops",
    "two, a slow lead",
    "three, a late lead",
    "three, most links drop",
    "ring, a slow downlink",
)


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=[pytest.mark.first_level] * (n in FIRST_LEVEL)) for n in SCENES]
)
def test_a_scene_keeps_its_limits(name, run):
    outcome = run(SCENES[name])
    print(*outcome.log, sep="\n")
    figures = outcome.figures
    limits = LIMITS[name]
    assert not outcome.problems
    assert figures["kept"] >= limits.kept
    assert figures["kept of others"] >= limits.kept_of_others
    assert figures["score"] >= figures["undisturbed score"] - limits.points_lost
    assert figures["seconds"] <= limits.seconds
    assert figures["split rounds"] == 0


@pytest.mark.first_level
def test_a_late_lead_of_a_group_costs_no_training_and_none_counts_twice(run):
    groups = {"topology.type": "groups", "topology.group_size": 3}
    late = scene(fast(6), ATTACH | groups, mishap=mishap("slow averages", 15, 2, 2))
    outcome = run(replace(late, rounds=4))
    print(*outcome.log, sep="\n")
    assert not outcome.problems
    assert outcome.figures["kept"] >= 0.97


@pytest.mark.parametrize("codec", [LAYERS, DELTA], ids=["layers", "delta"])
@pytest.mark.parametrize(
    "fault",
    [
        # The others have averages of its update, of which this site knows nothing.
        pytest.param(mishap("jammed downlink", 12, 2), id="jam", marks=pytest.mark.first_level),
        # The lead signs after another member has averaged its chunks.
        pytest.param(mishap("slow averages", 11, 2, 2), id="just too late"),
        pytest.param(mishap("slow averages", 15, 2, 2), id="far too late"),
    ],
)
def test_a_change_that_is_carried_over_does_not_count_twice(fault, codec, run):
    outcome = run(replace(scene(fast(3), ATTACH | codec, mishap=fault), rounds=4, width=56))
    print(*outcome.log, sep="\n")
    assert any("before it have signed no usable average" in line for line in outcome.log)
    assert not outcome.problems


@pytest.mark.first_level
@pytest.mark.parametrize("codec", [{}, LAYERS], ids=["exact", "layers"])
def test_a_lead_that_is_a_round_behind_ends_it_with_the_others_model(codec, run):
    settings = ATTACH | codec | {"bittorrent.timeout": 30}
    case = scene(fast(3), settings, mishap=mishap("slow merges", 45, 2, 2))
    outcome = run(replace(case, rounds=4, width=56))
    log = "\n".join(outcome.log)
    print(log)
    assert not outcome.problems
    models = re.findall(r"ROUND 3: deadline .* model (\w+), .*s0:complete", log)
    assert len(models) == 3
    assert len(set(models)) == 1
    assert not re.search(r"the updates of s[01]\b.* did not arrive", log)


@pytest.mark.parametrize(
    "route", [pytest.param(ATTACH, marks=pytest.mark.first_level), RING], ids=["reduce", "ring"]
)
def test_a_site_whose_download_takes_several_rounds_still_counts(route, run):
    slow = Link(32 * KBIT, downlink_factor=0.02)
    case = scene((*fast(2), slow), route | {"chunk.compression": "none"})
    outcome = run(replace(case, rounds=16, width=180))
    log = "\n".join(outcome.log)
    print(log)
    assert not outcome.problems
    assert re.search(r"s2 ROUND \d+: late .* download \d\d+\.", log)
    assert re.search(r"s0 ROUND ([2-9]|1\d): complete .* s2:complete", log)
    assert outcome.figures["kept"] >= 0.97


def test_a_falling_rate_keeps_the_accuracy_of_sites_that_miss_rounds(run):
    figures = run(missed_rounds_case(0.3, has_schedule=True, seed=0)).figures
    assert figures["counted"] < 0.95
    assert figures["accuracy"] > 92
