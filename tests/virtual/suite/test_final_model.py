"""A site on a slow link leaves with the common model, or is told why not and how to get it."""

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import Fault, with_holds, with_slow_machines
from tests.virtual.deadline_cases import TOPK, SlowLink, deadline_case, slow_links_case
from tests.virtual.ledger import TENSORS
from tests.virtual.outcome_names import FORKS, NOBODY_LOST

pytestmark = pytest.mark.slow

MESH = {"federate.mode": "swarm", "topology.type": "mesh"}
REDUCE = {"federate.mode": "reduce"}


def slow_case(settings, kilobytes, kbits):
    """Three rounds with a deadline of 10 s, in which the last of four sites is slow."""
    return slow_links_case(
        trainings=(2, 2, 2, 2),
        rounds=3,
        settings={"bittorrent.timeout": 10, **settings},
        values=1000 * kilobytes // (4 * len(TENSORS)),
        rate=2.5e6,
        slow_links=(SlowLink(3, 125 * kbits, 1, None),),
    )


def final_models(outcome):
    return dict(
        re.findall(r"(s\d) ROUND \d+: [\w ]+ after \S+ s, model (\w+)", "\n".join(outcome.log))
    )


def last_event_at(outcome, site):
    return max(float(line.split()[0]) for line in outcome.log if line.split()[1] == site)


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("settings", "kilobytes", "kbits"),
    [(MESH, 150, 64), (REDUCE, 150, 32), (MESH, 600, 64)],
    ids=["a piece takes longer than the deadline", "reduce", "many pieces"],
)
def test_a_slow_site_leaves_with_the_common_model(settings, kilobytes, kbits, run):
    outcome = run(slow_case(settings, kilobytes, kbits))
    models = final_models(outcome)
    assert len(models) == 4
    assert len(set(models.values())) == 1
    [count] = (line for line in outcome.log if "s0 Participation" in line)
    assert "from_other_model={}" in count
    assert outcome.figures[FORKS] == 0
    assert not any(" path to " in line for line in outcome.log)


@pytest.mark.first_level
def test_a_link_that_carries_nothing_is_named_and_does_not_keep_the_others(run):
    outcome = run(slow_case(MESH, 150, 0.1))
    [ended_at] = (float(line.split()[0]) for line in outcome.log if "s0 ROUND 3" in line)
    assert last_event_at(outcome, "s0") < ended_at + 100
    assert any("s0 Participation" in line and "silent={'s3': 3}" in line for line in outcome.log)
    assert any(line.split()[1] == "s3" and "link may carry nothing" in line for line in outcome.log)
    assert any(line.split()[1] == "s3" and "p2pfl-torrent export" in line for line in outcome.log)


@pytest.mark.parametrize(
    "seed", [2, 9], ids=["the others declare it dead", "it declares the others dead"]
)
def test_a_site_whose_link_is_full_of_chunks_gets_the_final_model(seed, run):
    settings = {
        "bittorrent.timeout": 6,
        "bittorrent.fill": "renormalise",
        "chunk.compression": "int8",
    }
    case = deadline_case(5, (SlowLink(3, 1000, 2, None),), settings, spare=30, seed=seed)
    outcome = run(replace(case, held_share=0.0239))
    assert not outcome.problems
    assert NOBODY_LOST not in outcome.exemptions


def test_sites_with_three_models_do_not_swap_them(run):
    settings = {"bittorrent.timeout": 4, "bittorrent.fill": "recycle"}
    case = deadline_case(3, (SlowLink(2, 1000, 1, None),), settings, seed=120002)
    assert not run(with_holds(case)).problems


def test_a_site_whose_answers_are_slow_closes_no_empty_round(run):
    settings = {"topology.type": "full", "bittorrent.timeout": 4, **TOPK}
    case = deadline_case(8, (SlowLink(2, 2000, 2, None),), settings, seed=3125)
    outcome = run(with_slow_machines(with_holds(case)))
    assert not outcome.problems
    assert any("s2 ROUND 2: late" in line for line in outcome.log)


def test_sites_stay_for_a_first_training_that_outlasts_the_run(run):
    settings = {"bittorrent.timeout": 4}
    links = (SlowLink(1, 100_000, 1, 1),)
    outcome = run(slow_links_case((30, 30, 200), links, rounds=2, settings=settings))
    assert not outcome.problems
    assert last_event_at(outcome, "s0") > 200
    assert len(set(final_models(outcome).values())) == 1


def test_sites_stay_for_a_new_key_that_downloads_the_model_on_a_slow_link(provoke):
    def downloads_after_the_end(log):
        return "s1 StateProgress" in log.partition("s0 ROUND 3")[2]

    case = slow_links_case(
        (6, 6, 6),
        (SlowLink(1, 2000, 1, None),),
        rounds=3,
        settings={"bittorrent.timeout": 4},
        values=8192,
        faults=(Fault("kill", 1, 1, "training", 1, 1, has_new_key=True),),
    )
    assert not provoke(case, downloads_after_the_end).problems


def test_sites_stay_for_a_member_that_has_finished_with_another_model(provoke):
    def has_forked(log):
        return len(set(re.findall(r"ROUND 4: deadline after \S+ s, model (\w+)", log))) > 1

    settings = {"topology.type": "tree", "bittorrent.timeout": 4, "chunk.compression": "none"}
    settings |= {"bittorrent.fill": "renormalise"}
    case = deadline_case(4, (SlowLink(1, 4000, 2, None),), settings, spare=30, seed=4188)
    assert not provoke(with_slow_machines(with_holds(case)), has_forked).problems
