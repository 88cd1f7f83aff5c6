"""The table of alone, federated and pooled: who loses, and which scores can be compared."""

import math

import pytest

from p2pfl_torrent.runlog.comparison.site_scores import site_findings
from p2pfl_torrent.runlog.comparison.tables import tables_by_site
from p2pfl_torrent.runlog.comparison.variants import Comparison, RunCurve, SiteResult, Variant

OWN, COMMON = [(1, 11), (3, 22)], [(4, 33)] * 2  # each site's test samples and checksum


def compared(tests=OWN, pooled=COMMON[:1], name="accuracy", federated=(0.6, 0.8), samples=20):
    def variant(training, values, data, samples=10):
        sites = {
            site: SiteResult({name: value}, samples, *test)
            for site, value, test in zip("ab", values, data, strict=False)
        }
        return Variant(training, [RunCurve(training, 1, {}, {}, True, "", training, {}, sites)], "")

    variants = [
        variant("alone", (0.5, 0.9), tests),
        variant("federated", federated, tests),
        variant("pooled", (0.7, 0.3), pooled, samples),
    ]
    return Comparison(variants, [name], [])


@pytest.mark.parametrize(
    ("tests", "pooled", "column", "words"),
    [
        (OWN, COMMON[:1], ["-", "-", "0.700"], "all scores are on the same"),
        (COMMON, COMMON[:1], ["0.700"] * 3, "all scores are on the same"),
        (OWN, OWN, ["0.700", "0.300", "0.400"], "all scores are on the same"),
        (OWN, OWN[:1], ["0.700", "-", "0.700 *"], "other test data"),
        ([(0, 0)] * 2, [(0, 0)], ["-", "-", "0.700"], "not known"),
    ],
)
def test_the_pooled_score_stands_where_its_test_data_belongs(tests, pooled, column, words):
    [(_, _, rows, caption)] = tables_by_site(compared(tests, pooled))
    assert [row[-1] for row in rows] == column
    assert words in caption


@pytest.mark.parametrize(
    ("name", "federated", "sentence"),
    [
        ("val/Acc", (0.6, 0.8), "In val/Acc, b (0.800 against 0.900) loses by federating."),
        ("dice_loss", (0.6, 0.8), "In dice_loss, a (0.600 against 0.500) loses by federating."),
        ("auc", (0.5, 1.0), "In auc, no site loses by federating."),
        ("mse", (math.nan, 0.1), "In mse, a (nan against 0.500) loses by federating."),
        ("mine", (0.6, 0.8), "The federated mine is lower than alone at b (0.800 against 0.900)."),
    ],
)
def test_a_site_that_loses_is_named(name, federated, sentence):
    assert list(site_findings(compared(COMMON, name=name, federated=federated))) == [sentence]


def test_the_training_loss_names_no_site_but_missing_pooled_data_is_noticed():
    [sentence] = site_findings(compared(name="training loss", samples=10))
    assert "num_samples=10, but the sites have 20" in sentence


@pytest.mark.parametrize(("name", "score"), [("accuracy", 0.5), ("loss", 1.2)])
@pytest.mark.parametrize(("setting", "advised"), [("off", "auto"), ("auto", "off")])
def test_a_score_far_behind_pooled_points_to_the_correction_of_drift(name, score, setting, advised):
    comparison = compared(COMMON, name=name, federated=(score, score))
    comparison.variants[1].runs[0].settings["federate.drift_correction"] = setting
    _, sentence = site_findings(comparison)
    assert f"({score:.3f} against 0.700)" in sentence
    assert f"federate.drift_correction: {advised}" in sentence
