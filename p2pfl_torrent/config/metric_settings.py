"""Checks the settings for shared metrics, and derives their terms."""

import re
from collections.abc import Iterator

from p2pfl_torrent.config.open_keys import DIRECTION, fill
from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.model.shared_metrics import MAX_METRIC_NAME, MetricTerms

_COSTS = frozenset("loss error err".split())  # which also decide in a name such as `dice_loss`
_LOW = frozenset(
    "mse rmse mae mape smape msle rmsle nll logloss ce bce crossentropy perplexity ppl wer cer "
    "eer ece fid lpips brier hausdorff hd95".split()
)
_HIGH = frozenset(
    "accuracy acc auc auroc auprc aucpr f1 f1score fbeta fscore precision recall sensitivity "
    "specificity dice iou miou jaccard map ap mcc matthews kappa r2 pearson pearsonr spearman "
    "spearmanr bleu sacrebleu rouge rougel rougelsum meteor psnr ssim ndcg mrr reward".split()
)
_REVERSING = frozenset("neg negative minus inv inverse drop gap diff delta reduction".split())


def usual_direction(name: str) -> bool | None:
    """Return whether a metric of this name should be high; None if the name does not show it."""
    parts = re.findall(r"[a-z]+\d*", re.sub(r"(?<=[a-z]{3})(?=[A-Z][a-z])", " ", name).lower())
    words = {*parts, *(part.rstrip("0123456789") for part in parts)}
    if name.startswith("-") or words & _REVERSING:
        return None
    if words & _COSTS:
        return False
    is_high = bool(words & _HIGH)
    return is_high if is_high != bool(words & _LOW) else None


def with_usual_direction[Config: Sections](config: Config) -> Config:
    """Return a copy with the direction that the name of ``best_metric`` shows, unless it is set."""
    direction = usual_direction(config.federate.best_metric)
    return config if direction is None else fill(config, {DIRECTION: direction})


def with_direction_of[Config: Sections](config: Config, theirs: MetricTerms | None) -> Config:
    """Return a copy with the direction of an existing swarm, unless it is set."""
    if theirs is None or theirs.greater_is_better == config.federate.greater_is_better:
        return config
    return fill(config, {DIRECTION: theirs.greater_is_better})


def require_direction(config: Sections) -> None:
    """Raise ConfigError if nothing shows whether ``best_metric`` should be high or low."""
    federate = config.federate
    is_set = federate.greater_is_better or DIRECTION in config._origin.given
    if federate.best_metric and not is_set and usual_direction(federate.best_metric) is not False:
        raise ConfigError(
            f"federate.best_metric is {quoted(federate.best_metric)}, which may be better high or "
            f"low, so the worst round could be kept: set {DIRECTION} to true or false."
        )


def direction_warning(config: Sections, terms: MetricTerms | None) -> str:
    """Return a warning if a run has kept the wrong direction for a well-known name."""
    if terms is None or DIRECTION in config._origin.given:
        return ""
    if terms.greater_is_better or not usual_direction(terms.best_metric):
        return ""
    return (
        f"This run began with {DIRECTION}: false, so its best round is the one with the lowest "
        f"{terms.best_metric}. Use the last round, or begin a next run."
    )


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
