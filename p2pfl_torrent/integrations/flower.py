"""Runs an unchanged ClientApp of Flower as a site, in place of a ServerApp with FedAvg."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.common import EvaluateIns, FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.compat.common import recorddict_compat as compat
from flwr.supercore.corestate.utils import context_from_bytes, context_to_bytes
from flwr.supercore.task_identity import TaskIdentity

from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.integrations.caller_advice import FOR_FLOWER
from p2pfl_torrent.integrations.flower_metrics import COUNT, Metrics, weighted_means
from p2pfl_torrent.learning.tensor_module import Tensors, as_module, may_have_unnamed_variances
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import given_arguments, join, plan_peer
from p2pfl_torrent.peer.inputs import list_sources
from p2pfl_torrent.peer.local.program_state import (
    has_run_with_codec,
    load_program_state,
    save_program_state,
)
from p2pfl_torrent.runlog.sources.user_warnings import warn_user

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
        peer.schedule_link.set_advice(FOR_FLOWER)
        node_id = int.from_bytes(
            hashlib.sha256(peer.statistics().peer.encode()).digest()[:7], "big"
        )
        context = Context(1, node_id, dict(node_config or {}), RecordDict(), dict(run_config or {}))
        state_dir = peer.schedule_link.state_dir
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
