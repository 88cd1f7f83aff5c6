"""The scores in a run's summary."""

from testnet.runs.summary import _mean_scores
from tests.runlog.view.swarms import report


def test_a_round_without_a_merge_has_the_scores_of_the_trained_model():
    unmerged = report(1, closed_by="solo", loss_after=None, accuracy_after=None)
    assert _mean_scores([unmerged]) == {"accuracy": 0.712, "loss": 0.9}
    assert _mean_scores([unmerged, report(1)]) == {"accuracy": 0.935, "loss": 0.4}
