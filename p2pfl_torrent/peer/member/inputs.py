"""Checks and converts what a training loop passes to its peer."""

import math
from collections.abc import Callable, Mapping
from functools import wraps
from typing import cast

from p2pfl_torrent.config import ConfigSource, ConfigSources, PeerConfig, combine_sources
from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.core.errors import ConfigError, UpdateError, quoted
from p2pfl_torrent.core.parsing.number_conversion import as_float, as_int
from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.peer.node.stored_settings import with_stored_settings
from p2pfl_torrent.peer.outputs.error_output import print_errors_briefly
from p2pfl_torrent.peer.outputs.event_logging import log
from p2pfl_torrent.system.signatures import signature_of


def explains_settings[**P](init: Callable[P, None]) -> Callable[P, None]:
    """Let a peer's constructor say where settings go, if it gets one as an argument."""

    @wraps(init)
    def checked(*args: P.args, **kwargs: P.kwargs) -> None:
        for name in filter(kwargs.__contains__, PLAIN_NAMES):
            peer = type(args[0]).__name__
            raise TypeError(
                f"{peer} takes its settings in its first argument, and not as {name}=. Write "
                f"{peer}({{{name!r}: ...}}, model), or {peer}([config, {{{name!r}: ...}}], model)."
            )
        init(*args, **kwargs)

    return checked


def read_config(config: ConfigSources, *, show_progress: bool) -> PeerConfig:
    """Return the validated configuration of a new peer; ConfigError if it is wrong."""
    if show_progress:
        print_errors_briefly()
    return with_stored_settings(combine_sources(*list_sources(config)))


def list_sources(config: ConfigSources) -> list[ConfigSource]:
    """Return the sources of a configuration as a list, also if there is only one."""
    return list(config) if is_sequence(config) else [cast("ConfigSource", config)]


def check_evaluate(evaluate: object) -> None:
    """Raise ConfigError if the user's ``evaluate`` cannot be called with a model."""
    if not callable(evaluate):
        raise ConfigError(
            f"evaluate is {quoted(evaluate)}: pass the function itself, without calling it."
        )
    try:
        signature = signature_of(evaluate, follow_wrapped=False)  # a decorator may add some
    except TypeError, ValueError:
        return  # functions that are written in C may have none
    try:
        signature.bind(None)
    except TypeError:
        raise ConfigError(
            "evaluate is called with the model as its only argument, which this function does not "
            "take: write, for example, evaluate=lambda model: test(model, data)."
        ) from None


def sample_count(num_samples: object) -> int:
    """Convert ``num_samples``, a whole number of any type, to an int.

    Raises:
        UpdateError: it is not a whole number.
    """
    count = as_int(num_samples)
    if count is None:
        raise UpdateError(
            f"num_samples is {quoted(num_samples)}: it must be a whole number, the number of "
            "training samples behind this update."
        )
    return count


def metric_values(metrics: object) -> dict[str, float]:
    """Convert the metrics to floats. Those that are not numbers are left out, with a warning.

    Raises:
        UpdateError: ``metrics`` is not a mapping.
    """
    if metrics is None:
        return {}
    if not isinstance(metrics, Mapping):
        raise UpdateError(
            f"metrics is {quoted(metrics)}: it must be names with numbers, such as {{'loss': 0.3}}."
        )
    return _numbers(metrics, "Metric")


def _numbers(given: Mapping[object, object], kind: str) -> dict[str, float]:
    values: dict[str, float] = {}
    for name, value in given.items():
        number = as_float(value)
        if number is not None:
            values[str(name)] = number
        elif value is not None or kind == "Metric":
            log.warning(kind + " %r is not a number, so the report leaves it out.", name)
    return values


def scores(result: object) -> dict[str, float]:
    """Convert the result of the user's ``evaluate``, as ``metric_values`` does.

    Raises:
        UpdateError: it is not a mapping.
    """
    if not isinstance(result, Mapping):
        raise UpdateError(
            f"evaluate returned {quoted(result)}: it must return names with numbers, such as "
            "{'loss': 0.3, 'accuracy': 0.9}."
        )
    return _numbers(result, "Score")


def training_steps(done: object, total: object, loss: object) -> tuple[int, int, float | None]:
    """Convert the arguments of ``Peer.progress``; steps that are not numbers become 0."""
    return _rounded(done), _rounded(total), as_float(loss)


def _rounded(value: object) -> int:
    number = as_float(value)
    return round(number) if number is not None and math.isfinite(number) else 0
