"""Runs an unchanged ClientApp of Flower as a site. Copy this file beside your app.

`run_client_app` takes the place of a ServerApp with FedAvg. flower_app.py shows a call.
"""

from pathlib import Path

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.common import EvaluateIns, FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.compat.common import recorddict_compat as compat
from flwr.supercore.corestate.utils import context_from_bytes, context_to_bytes
from flwr.supercore.task_identity import TaskIdentity

import p2pfl_torrent


def run_client_app(
    app, initial_arrays, *, run_config=(), node_config=(), round_config=lambda round: {}, **options
):
    """Train and evaluate in each round, and return the final arrays and the evaluations by round.

    Args:
        app: a ClientApp with ``@app.train()``, or with a ``client_fn``.
        initial_arrays: the ArrayRecord with which the ServerApp starts its strategy.
        run_config, node_config: what the app finds in its context.
        round_config: returns the config of a round's messages, such as ``{"lr": 0.1}``.
        options: arguments of ``p2pfl_torrent.join``.
    """
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1  # Message reads these
    context = Context(1, 1, dict(node_config), RecordDict(), dict(run_config))
    call = call_client_fn if app._call else call_message_api
    can_evaluate = app._call or "evaluate.default" in app._registered_funcs
    tensors, evaluations = initial_arrays.to_torch_state_dict(), {}
    with p2pfl_torrent.join(as_module(tensors), **options) as peer:
        state_dir = peer.config.storage.state_dir
        saved = Path(state_dir, "flower-context") if state_dir else None
        if saved and saved.exists():
            context.state = context_from_bytes(saved.read_bytes()).state
        for round in peer.rounds():
            config, count, metrics = {**round_config(round), "server-round": round}, 0, {}
            if peer.is_drawn:
                trained, count, metrics = call(app, context, "train", tensors, config)
                for tensor, array in zip(tensors.values(), trained, strict=True):
                    tensor.copy_(torch.tensor(array))
            peer.exchange(count, only_numbers(metrics))
            if can_evaluate:
                _, count, metrics = call(app, context, "evaluate", tensors, config)
                evaluations[round] = weighted_means(peer, count, only_numbers(metrics))
            if saved:
                saved.with_suffix(".part").write_bytes(context_to_bytes(context))
                saved.with_suffix(".part").replace(saved)
    return ArrayRecord(tensors), evaluations


def as_module(tensors):
    """Return a module that shares the tensors' memory."""
    module = torch.nn.Module()
    for key, tensor in tensors.items():
        name = "arrays/" + key.replace(".", "/")
        if tensor.is_floating_point() and not key.endswith(("running_mean", "running_var")):
            module.register_parameter(name, torch.nn.Parameter(tensor))
        else:  # buffers are never coded lossily, so a variance stays positive
            module.register_buffer(name, tensor)
    return module


def send(app, context, kind, content):
    """Pass a message to the app, and return the content of its reply."""
    reply = app(Message(content, dst_node_id=context.node_id, message_type=kind), context)
    if reply.has_error():
        raise RuntimeError(f"The ClientApp could not {kind}: {reply.error.reason}")
    return reply.content


def call_message_api(app, context, kind, tensors, config):
    """Return the arrays, number of examples and metrics of an app with ``@app.train()``."""
    content = RecordDict({"arrays": ArrayRecord(tensors), "config": ConfigRecord(config)})
    reply = send(app, context, kind, content)
    arrays = [record[key].numpy() for record in reply.array_records.values() for key in tensors]
    (metrics,) = map(dict, reply.metric_records.values())
    return arrays, metrics.pop("num-examples"), metrics


def call_client_fn(app, context, kind, tensors, config):
    """Return the arrays, number of examples and metrics of an app with a ``client_fn``."""
    parameters = ndarrays_to_parameters([tensor.numpy() for tensor in tensors.values()])
    if kind == "train":
        content = compat.fitins_to_recorddict(FitIns(parameters, config), keep_input=False)
        result = compat.recorddict_to_fitres(send(app, context, kind, content), keep_input=False)
        return parameters_to_ndarrays(result.parameters), result.num_examples, result.metrics
    content = compat.evaluateins_to_recorddict(EvaluateIns(parameters, config), keep_input=False)
    result = compat.recorddict_to_evaluateres(send(app, context, kind, content))
    return [], result.num_examples, {"loss": result.loss, **result.metrics}


def only_numbers(metrics):
    """Leave out texts and lists."""
    return {name: value for name, value in metrics.items() if isinstance(value, (int, float))}


def weighted_means(peer, count, metrics):
    """Average metrics over all sites, weighted by their numbers of examples."""
    if peer.config.privacy.noise_multiplier:  # epsilon would not cover a sum
        return metrics
    weighted = {name: count * float(value) for name, value in metrics.items()}
    sums = peer.sum({**weighted, "num-examples": count})
    return {name: sums[name] / sums["num-examples"] for name in metrics if sums["num-examples"]}
