"""Runs an unchanged ClientApp of Flower as a site, in place of a ServerApp with FedAvg."""

import hashlib
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.common import EvaluateIns, FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.compat.common import recorddict_compat as compat
from flwr.supercore.corestate.utils import context_from_bytes, context_to_bytes
from flwr.supercore.task_identity import TaskIdentity

from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.core.errors import SumError, UpdateError
from p2pfl_torrent.core.value_sums.messages import MAX_NAME
from p2pfl_torrent.integrations.caller_advice import FOR_FLOWER
from p2pfl_torrent.learning.tensor_module import Tensors, as_module, may_have_unnamed_variances
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import given_arguments, join, plan_peer
from p2pfl_torrent.peer.member.inputs import list_sources
from p2pfl_torrent.peer.model.program_state import (
    has_run_with_codec,
    load_program_state,
    save_program_state,
)
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

COUNT = "num-examples"
MAX_TERM = 1.9e25  # the most that a sum takes; a larger weighted value counts as infinite
FILTER_SIZE = 2048
FILTER_HASHES = 6  # among 100 metrics, 3 in 10,000 missing ones go unnoticed

Metrics = dict[str, Any]

Reply = tuple[list[Any], int, Metrics]


def run_client_app(
    app: Any,
    initial_arrays: Any,
    *,
    run_config: Mapping[str, Any] | None = None,
    node_config: Mapping[str, Any] | None = None,
    round_config: Callable[[int], Mapping[str, Any]] = lambda round: {},
    **options: Any,
) -> tuple[Any, dict[int, Metrics]]:
    """Train and evaluate in each round, and return the final arrays and the evaluations by round.

    Args:
        app: a ClientApp with ``@app.train()``, or with a ``client_fn``.
        initial_arrays: the ArrayRecord with which the ServerApp starts its strategy.
        run_config, node_config: what the app finds in its context.
        round_config: returns the config of a round's messages, such as ``{"lr": 0.1}``.
        options: arguments of ``p2pfl_torrent.join``.
    """
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1  # Message reads these
    call = _call_client_fn if app._call else _call_message_api
    can_evaluate = app._call or "evaluate.default" in app._registered_funcs
    tensors, evaluations = initial_arrays.to_torch_state_dict(), {}
    if not any(tensor.is_floating_point() for tensor in tensors.values()):
        tensors = {key: tensor.double() for key, tensor in tensors.items()}  # as FedAvg's result
    warn_once = cache(warn_user)
    with _make_peer(tensors, options) as peer:
        peer.output_link.set_advice(FOR_FLOWER)
        node_id = int.from_bytes(
            hashlib.sha256(peer.statistics().peer.encode()).digest()[:7], "big"
        )
        context = Context(1, node_id, dict(node_config or {}), RecordDict(), dict(run_config or {}))
        state_dir = peer.restart_link.state_dir
        saved = state_dir / "flower-context" if state_dir else None
        if saved and (stored := load_program_state(saved)) is not None:
            context.state = context_from_bytes(stored).state
        for round in peer.rounds():
            config, count = {**round_config(round), "server-round": round}, 0
            metrics: Metrics = {}
            if peer.is_drawn:
                trained, count, metrics = call(app, context, "train", tensors, config)
                _load(tensors, trained)
            peer.exchange(count, _only(metrics, int, float))
            if can_evaluate:
                try:
                    _, count, metrics = call(app, context, "evaluate", tensors, config)
                except Exception as error:  # noqa: BLE001 - FedAvg, too, goes on without this client
                    warn_user(
                        f"Round {round} lacks this site's evaluation, which raised {error!r}."
                    )
                    count, metrics = 0, {}
                evaluations[round] = weighted_means(
                    peer, count, _only(metrics, int, float, list), warn_once
                )
            if saved:
                save_program_state(saved, context_to_bytes(context))
    return ArrayRecord(tensors), evaluations


def _make_peer(tensors: Tensors, options: dict[str, Any]) -> Peer | DistributedPeer:
    """As ``join``, but by default without layers if they could make a variance negative."""
    plain = given_arguments(**{name: options.pop(name) for name in PLAIN_NAMES if name in options})
    plan = partial(plan_peer, join, as_module(tensors), plain.pop("address", None))
    usual = plan(**plain, **options)
    if may_have_unnamed_variances(tensors) and not has_run_with_codec(
        usual.config.storage.state_dir
    ):
        options["config"] = [
            {"chunk.compression": "none"},
            *list_sources(options.get("config", ())),
        ]
        return plan(**plain, **options).make_peer()
    return usual.make_peer()


def _load(tensors: Tensors, arrays: list[Any]) -> None:
    for (key, tensor), array in zip(tensors.items(), arrays, strict=True):
        tensor.copy_(tensor.new_tensor(array))
        if not tensor.is_floating_point() and (tensor.numpy() != array).any():
            raise UpdateError(
                f"The initial array {key!r} has integers, but the app returns fractions for it: "
                "give it a floating-point dtype."
            )


def _send(app: Any, context: Any, kind: str, content: Any) -> Any:
    """Pass a message to the app, and return the content of its reply."""
    reply = app(Message(content, dst_node_id=context.node_id, message_type=kind), context)
    if reply.has_error():
        raise RuntimeError(f"The ClientApp could not {kind}: {reply.error.reason}")
    return reply.content


def _call_message_api(
    app: Any, context: Any, kind: str, tensors: Tensors, config: Metrics
) -> Reply:
    """Return the arrays, number of examples and metrics of an app with ``@app.train()``."""
    content = RecordDict({"arrays": ArrayRecord(tensors), "config": ConfigRecord(config)})
    reply = _send(app, context, kind, content)
    arrays = [record[key].numpy() for record in reply.array_records.values() for key in tensors]
    (metrics,) = map(dict, reply.metric_records.values())
    return arrays, metrics.pop(COUNT), metrics


def _call_client_fn(app: Any, context: Any, kind: str, tensors: Tensors, config: Metrics) -> Reply:
    """Return the arrays, number of examples and metrics of an app with a ``client_fn``."""
    parameters = ndarrays_to_parameters([tensor.numpy() for tensor in tensors.values()])
    if kind == "train":
        content = compat.fitins_to_recorddict(FitIns(parameters, config), keep_input=False)
        result = compat.recorddict_to_fitres(_send(app, context, kind, content), keep_input=False)
        return parameters_to_ndarrays(result.parameters), result.num_examples, result.metrics
    content = compat.evaluateins_to_recorddict(EvaluateIns(parameters, config), keep_input=False)
    result = compat.recorddict_to_evaluateres(_send(app, context, kind, content))
    return [], result.num_examples, {"loss": result.loss, **result.metrics}


def _only(metrics: Metrics, *types: type) -> Metrics:
    return {name: value for name, value in metrics.items() if isinstance(value, types)}


def weighted_means(
    peer: Peer | DistributedPeer, count: int, metrics: Metrics, warn: Callable[[str], None]
) -> Metrics:
    """Average numbers and lists over all sites, weighted by their numbers of examples."""
    if peer.config.privacy.noise_multiplier:  # epsilon would not cover a sum
        return metrics
    try:
        common = _common_names(peer, metrics if count else None)
        terms = {name: _finite_terms(metrics[name], count) for name in common}
        sums = dict(peer.sum({**terms, COUNT: count} if count else {}))
    except SumError as error:
        warn(f"An evaluation is empty, because its metrics cannot be averaged. {error}")
        return {}
    if count and (others := sorted(metrics.keys() - common)):
        warn(
            f"The evaluations leave out {', '.join(map(repr, others))}. To average a metric, "
            f"return it at every site, with one length and a name of up to {MAX_NAME} characters."
        )
    total = sums.pop(COUNT, 0)
    return {name: _mean(np.asarray(summed), total) for name, summed in sums.items()}


def _common_names(peer: Peer | DistributedPeer, metrics: Metrics | None) -> list[str]:
    """Return the metrics that all evaluating sites have, from a sum of their Bloom filters."""
    places = {
        name: _places(name, value)
        for name, value in (metrics or {}).items()
        if 0 < len(name) <= MAX_NAME
    }
    own = np.zeros(FILTER_SIZE, int)
    for each in places.values():
        own[each] = 1
    total = peer.sum({} if metrics is None else {"names": own, "sites": 1}, name="names of metrics")
    return [name for name, each in places.items() if all(total["names"][each] == total["sites"])]


def _places(name: str, metric: Any) -> Any:
    digest = hashlib.sha256(f"{name} {np.shape(metric)}".encode()).digest()
    return np.frombuffer(digest, "<u2", FILTER_HASHES) % FILTER_SIZE


def _finite_terms(metric: Any, count: int) -> Any:
    """Return a metric's weighted values, and flags for each infinity; NaN sets both."""
    values = np.asarray(metric, float)
    limit = MAX_TERM / count
    finite = np.where(np.abs(values) < limit, values, 0)
    return np.stack([count * finite, ~(values < limit), ~(values > -limit)])


def _mean(summed: Any, total: int) -> Any:
    above, below = summed[1:] > 0
    cases = [above & below, above, below]
    return np.select(cases, [np.nan, np.inf, -np.inf], summed[0] / total).tolist()
