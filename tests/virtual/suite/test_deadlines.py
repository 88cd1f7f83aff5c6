"""A deadline on a ring, tree or mesh keeps its promises; ``invariants/deadlines.py`` lists them."""

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import with_drawn_mode, with_holds, with_min_work, with_slow_machines
from tests.virtual.deadline_cases import (
    DELTA,
    LAYERS,
    TOPK,
    SlowLink,
    deadline_case,
    draw_deadline_case,
)
from tests.virtual.outcome_names import FORKS, NOBODY_LOST, ONE_MODEL, SLOW_FOR_GOOD
from tests.virtual.suite.found_cases import FOUND_AT_DEADLINES

pytestmark = pytest.mark.slow


@pytest.fixture
def passes(run):
    """Run a case, which must pass, lose no site, and have one model once its links are fast."""

    def passes(case):
        outcome = run(case)
        print(*outcome.log, sep="\n")
        assert outcome.exemptions.get(ONE_MODEL, SLOW_FOR_GOOD) == SLOW_FOR_GOOD
        assert NOBODY_LOST not in outcome.exemptions
        assert not outcome.problems
        return outcome

    return passes


@pytest.mark.parametrize("seed", range(4))
def test_a_seed_passes(seed, passes):
    passes(with_drawn_mode(draw_deadline_case(seed)))


def test_a_tree_has_one_model_within_three_rounds_after_an_inner_site_was_slow(provoke):
    settings = {
        "topology.type": "tree",
        "bittorrent.timeout": 4,
        "bittorrent.fill": "renormalise",
        "chunk.compression": "none",
    }
    case = with_holds(deadline_case(5, (SlowLink(0, 2000, 2, 2),), settings, seed=92029))

    def has_cut_tree(log):
        return re.search(r"s[1-4] ROUND 2: .* s[1-4]:missing", log)

    outcome = provoke(case, has_cut_tree)
    assert (outcome.problems, outcome.exemptions) == ([], {})


def test_a_fast_site_that_is_a_round_behind_gets_in_step_at_once(provoke):
    settings = {"topology.type": "tree", "bittorrent.timeout": 4, "chunk.compression": "none"}
    case = with_holds(deadline_case(5, (SlowLink(0, 2000, 2, 2),), settings, seed=1))
    outcome = provoke(case, lambda log: "s0 ROUND 2: late" in log)
    assert not outcome.problems
    assert re.search(r"s1 ROUND 5: .* s0:complete", "\n".join(outcome.log))


@pytest.mark.parametrize(("seed", "min_work"), [(7013, 0.1), (141005, 1), (141031, 1)])
def test_a_late_leads_average_is_not_displaced_by_a_worse_one(seed, min_work, provoke):
    case = with_min_work(with_slow_machines(with_holds(FOUND_AT_DEADLINES[seed])), min_work)
    assert not provoke(case, lambda log: "before it have signed no usable average" in log).problems


@pytest.mark.first_level
def test_timely_chunks_count_beside_a_lead_that_trains_for_several_rounds(provoke):
    case = with_slow_machines(with_holds(FOUND_AT_DEADLINES[150025]))
    outcome = provoke(case, lambda log: re.search(r"ROUND [3-5]: deadline.* s2:missing", log))
    assert not outcome.problems


@pytest.mark.first_level
def test_two_sites_keep_one_model_if_an_average_arrives_after_the_deadline(provoke):
    case = with_slow_machines(with_holds(FOUND_AT_DEADLINES[181009]))
    outcome = provoke(case, lambda log: re.search(r"s0 ROUND .* download [1-9]", log))
    assert not outcome.problems
    assert outcome.figures[FORKS] == 0


@pytest.mark.first_level
def test_sites_wait_for_a_slow_site_that_has_answered_and_is_no_neighbour(passes):
    passes(with_holds(FOUND_AT_DEADLINES[92079]))


def test_a_full_link_does_not_get_the_model_from_two_members_at_once(provoke):
    settings = {"topology.type": "ring", "bittorrent.timeout": 4, "chunk.compression": "none"}
    case = deadline_case(3, (SlowLink(1, 1000, 1, 1),), settings, seed=232072)
    case = with_holds(replace(case, trainings=(4.0, 4.0, 12.0)))
    outcome = provoke(case, lambda log: "s1 StateProgress" in log)
    assert any("s1 ROUND 1: late" in line for line in outcome.log)
    assert not outcome.problems


def test_a_very_slow_site_that_is_declared_dead_at_times_gets_the_final_model(passes):
    links = (SlowLink(5, 2000, 2, None), SlowLink(6, 1000, 2, None))
    settings = {"bittorrent.timeout": 4, "bittorrent.fill": "recycle", **LAYERS}
    passes(with_holds(deadline_case(9, links, settings, seed=92089)))


def test_two_slow_neighbours_in_a_ring_get_back_with_a_lossy_codec(passes):
    links = (SlowLink(5, 4000, 2, 2), SlowLink(6, 1000, 2, 2))
    settings = {"topology.type": "ring", "bittorrent.timeout": 6, "bittorrent.fill": "recycle"}
    passes(with_holds(deadline_case(7, links, settings | DELTA, seed=104038)))


@pytest.mark.parametrize(
    ("slow", "fill", "spare", "seed"),
    [((0, 4), "renormalise", 3, 104016), ((2,), "last", 30, 104180), ((2,), "last", 30, 2)],
    ids=["two slow sites", "an update comes with its manifest", "most of one does"],
)
def test_a_slow_site_between_two_parts_of_a_tree_counts_both(slow, fill, spare, seed, passes):
    links = tuple(SlowLink(site, 2000, 2, None) for site in slow)
    settings = {"topology.type": "tree", "bittorrent.timeout": 10, "bittorrent.fill": fill}
    case = deadline_case(6, links, settings | LAYERS, spare=spare, seed=seed)
    log = "\n".join(passes(with_holds(case)).log)
    assert not re.search(rf"s{slow[-1]} ROUND 4: .*:absent", log)


@pytest.mark.first_level
def test_a_site_that_is_lost_for_good_is_counted(run):
    outcome = run(deadline_case(3, (SlowLink(2, 100, 1, None),), {}))
    assert not outcome.problems
    assert outcome.exemptions.keys() == {ONE_MODEL, NOBODY_LOST}


@pytest.mark.parametrize(
    "codec",
    [pytest.param(LAYERS, marks=pytest.mark.first_level), DELTA, TOPK],
    ids=["layers", "delta", "topk"],
)
def test_a_ring_keeps_one_model_in_a_cut_round(codec, run):
    outcome = run(deadline_case(4, (SlowLink(3, 3000, 1, 1),), {"topology.type": "ring", **codec}))
    assert (outcome.problems, outcome.exemptions) == ([], {})
    assert outcome.figures[FORKS] == 0


@pytest.mark.first_level
def test_a_site_that_has_fallen_behind_has_the_common_model_within_three_rounds(passes):
    passes(FOUND_AT_DEADLINES[16])


@pytest.mark.first_level
def test_a_site_with_a_full_link_waits_only_for_that_link(passes):
    passes(FOUND_AT_DEADLINES[134])


@pytest.mark.first_level
def test_a_slow_site_that_just_misses_every_deadline_hands_in_a_round_later(passes):
    case = deadline_case(4, (SlowLink(3, 8000, 1, None),), {**LAYERS, "bittorrent.timeout": 10})
    outcome = passes(replace(case, trainings=(2, 2, 2, 13), rounds=5))
    assert re.findall(r"s0 ROUND (\d): .*s3:complete", "\n".join(outcome.log)) == ["2", "4"]


@pytest.mark.first_level
def test_a_slow_site_that_trains_beyond_the_deadline_keeps_the_common_model(passes):
    links = (SlowLink(3, 8000, 1, None), SlowLink(2, 2000, 1, 1))
    case = deadline_case(5, links, {**LAYERS, "bittorrent.timeout": 10})
    outcome = passes(replace(case, trainings=(2, 2, 2, 13, 2), rounds=4))
    merges = dict(
        re.findall(r"(s\d) ROUND 3: \w+ after \S+ s, model (\w+)", "\n".join(outcome.log))
    )
    assert merges["s3"] == merges["s0"]


@pytest.mark.first_level
def test_a_site_whose_answers_take_a_minute_gets_back(run):
    assert not run(FOUND_AT_DEADLINES[7009]).problems


@pytest.mark.first_level
def test_a_site_that_lags_by_a_round_catches_up(run):
    assert not run(FOUND_AT_DEADLINES[7150]).problems
