"""Checks the settings for shared metrics, and derives their terms."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.shared_metrics import MAX_METRIC_NAME, MetricTerms


def metric_terms(config: Sections) -> MetricTerms | None:
    """Return the genesis's terms about shared metrics; None if there are none."""
    federate = config.federate
    names = tuple(sorted(set(federate.shared_metrics)))
    if not names:
        return None
    return MetricTerms(names, federate.best_metric, federate.greater_is_better, federate.patience)


def check_metrics(config: Sections) -> None:
    """Raise ConfigError if the keys about shared metrics do not fit each other."""
    federate = config.federate
    shared, best = federate.shared_metrics, federate.best_metric
    for name in shared:
        if not 0 < len(name) <= MAX_METRIC_NAME:
            raise ConfigError(
                f"federate.shared_metrics has {quoted(name)}: a name has 1 to {MAX_METRIC_NAME} "
                "characters."
            )
    if best and best not in shared:
        raise ConfigError(
            f"federate.best_metric is {quoted(best)}: add it to federate.shared_metrics."
        )
    if not best and (federate.patience or federate.greater_is_better):
        key = "patience" if federate.patience else "greater_is_better"
        raise ConfigError(f"federate.{key} is set, but federate.best_metric is not: set that too.")


def metric_warnings(config: Sections) -> Iterator[str]:
    """Yield a warning if ``federate.patience`` seems to have been taken for validations."""
    federate = config.federate
    patience = federate.patience
    every = federate.evaluate_every
    if 0 < patience < every and federate.best_metric != "loss":  # which is shared in every round
        yield (
            f"federate.patience is {patience} and counts rounds, but federate.evaluate_every is "
            f"{every}, so the first validation without a better score ends the run. To wait for "
            f"{patience} {'validation' if patience == 1 else 'validations'}, set federate.patience "
            f"to {patience * every} at every site."
        )
