"""Refuses a ``model.safetensors`` that transformers would load as another model than the site's."""

import json
from collections.abc import Sequence, Set
from pathlib import Path
from typing import Any

from p2pfl_torrent.learning.export.transformers_models import EmptyModel, Shapes, build_empty
from p2pfl_torrent.peer.export.exported_tensors import ADAPTER_FILE, SAVE_IT_YOURSELF, ExportError
from p2pfl_torrent.store.unshared_tensors import TransformersModel, Unshared
from p2pfl_torrent.system.files import read_file
from p2pfl_torrent.wording import some_of

OWN_CONFIG = "write the trained model's own there, with model.config.save_pretrained"
OTHER_NAME = "give the file another name, and load it with load_state_dict"
NOT_CHECKED = (
    "It was not checked that from_pretrained loads every tensor, since {}. Look for unused or "
    "newly initialized weights when you load the folder."
)


def check_folder(output: Path, unshared: Unshared, shapes: Shapes, prefix: str) -> list[str]:
    """Raise ExportError unless ``from_pretrained`` would load the output with the site's outputs.

    Args:
        shapes: of all tensors of the site's model, also of those that are not exchanged.

    Returns:
        Notes if it needs an argument for that, ignores buffers, or could not be checked.
    """
    config = _read_config(output.parent)
    models = unshared.transformers
    if config is None or models is None or not _below(prefix, shapes):
        return []
    fitting = [model for model in models if model.model_type == config["model_type"]]
    chosen = _outermost([model for model in fitting if model.path.startswith(prefix)])
    if not chosen:
        _check_without_model(output, config, models, _below(prefix, shapes))
        return []
    exchanged = shapes.keys() - {tensor.name for tensor in unshared.tensors}
    trained = [model for model in chosen if any(name.startswith(model.path) for name in exchanged)]
    plain = [model for model in trained or chosen if not model.has_adapter]
    if not plain:
        raise ExportError(f"{output} cannot hold a model with an adapter. {_merging(unshared)}")
    buffers = unshared.sent_buffers  # if they are unknown, any tensor may be one
    parameters = set() if buffers is None else exchanged.difference(buffers, unshared.own_buffers)
    problems = []
    for model in plain:
        empty, notes = _as_loaded(output.parent, config, model, _below(model.path, shapes))
        if not (problem := _find_problem(empty, model, shapes, parameters, prefix)):
            sent = _below(model.path, {name: shapes[name] for name in sorted(exchanged)})
            if empty is not None and (names := empty.ignored(sent)):
                notes.append(
                    f"from_pretrained ignores {some_of(names)}. If that changes the model's "
                    f"outputs, {OTHER_NAME}."
                )
            return notes
        problems.append(problem)
    raise ExportError(f"{output} was not written, because {problems[0]}.")


def note_on_shards(output: Path) -> list[str]:
    """Return a note if an index beside the output names other files for the same model."""
    index = output.with_name(f"{output.name}.index.json")
    if not index.exists():
        return []
    return [
        f"{index} still names the shards from before this export. Programs that follow this index "
        f"load their old weights, and not {output.name}: move the index and its shards out of the "
        "folder. Nothing was deleted."
    ]


def note_on_modules(output: Path, left_out: Sequence[str]) -> list[str]:
    """Return a note if a folder of sentence-transformers has further modules that were trained."""
    if not left_out or not output.with_name("modules.json").exists():
        return []
    module = left_out[0].partition(".")[0]
    return [
        f"The folder's other modules keep their old values of {some_of(left_out)}. Export each "
        f"into its own subfolder, as with {module}_Dense/{output.name} --prefix {module}."
    ]


def note_on_adapter(output: Path, unshared: Unshared | None, prefix: str) -> list[str]:
    """Return a note if the model has an adapter, and the output is not the adapter's file."""
    if output.name == ADAPTER_FILE or unshared is None or not has_adapter(unshared, prefix):
        return []
    problem = "The model has an adapter, so from_pretrained cannot load this file."
    return [f"{problem} {_merging(unshared)}"]


def has_adapter(unshared: Unshared, prefix: str) -> bool:
    """Return whether a module below the prefix has an adapter of PEFT."""
    return any(adapter.path.startswith(prefix) for adapter in unshared.adapters)


def _read_config(folder: Path) -> dict[str, Any] | None:
    """Return the folder's ``config.json`` if it is one of transformers."""
    try:
        config = json.loads(read_file(folder / "config.json"))
    except OSError, ValueError, RecursionError:
        return None
    return config if isinstance(config, dict) and "model_type" in config else None


def _below(prefix: str, shapes: Shapes) -> Shapes:
    return {name.removeprefix(prefix): s for name, s in shapes.items() if name.startswith(prefix)}


def _outermost(models: Sequence[TransformersModel]) -> list[TransformersModel]:
    paths = {model.path for model in models}
    return [model for model in models if not any(map(model.path.startswith, paths - {model.path}))]


def _merging(unshared: Unshared) -> str:
    if not unshared.adapters or any(adapter.problem for adapter in unshared.adapters):
        return f"Merge the adapter with merge_and_unload, and {SAVE_IT_YOURSELF}."
    return (
        f"Export ADAPTER/{ADAPTER_FILE} instead, beside the adapter_config.json that "
        "config.save_pretrained(ADAPTER) writes of the adapter's configuration. To get one folder, "
        "then run "
        "PeftModel.from_pretrained(base, ADAPTER).merge_and_unload().save_pretrained(FOLDER)."
    )


def _as_loaded(
    folder: Path, config: dict[str, Any], model: TransformersModel, given: Shapes
) -> tuple[EmptyModel | None, list[str]]:
    """Return what the loader would build, with a note if that is unknown or needs ``num_labels``.

    A program that replaces the head itself leaves the old number in its configuration.
    """
    is_quantised = "quantization_config" in config  # the loader then replaces layers
    empty = build_empty(folder, model.class_name) if model.class_name and not is_quantised else None
    if empty is None:
        return None, [NOT_CHECKED.format("export cannot build this model")]
    if empty.version != model.version:  # versions name some tensors differently
        return None, [NOT_CHECKED.format(f"the run had transformers {model.version}")]
    if (names := empty.resized(given)) and (shape := given[names[0]]):
        for count in (shape[0], shape[0] - 1):  # a detector has a further row, for "no object"
            wider = build_empty(folder, model.class_name, count)
            if wider is not None and not wider.resized(given):
                return wider, [
                    "The config.json beside it has another number of classes: load the model with "
                    f"from_pretrained(FOLDER, num_labels={count})."
                ]
    return empty, []


def _find_problem(
    empty: EmptyModel | None,
    model: TransformersModel,
    shapes: Shapes,
    parameters: Set[str],
    prefix: str,
) -> str:
    """Return why a model would not be loaded from the tensors below a prefix; "" if it would."""
    if empty is None:
        is_found = model.path in (prefix, f"{prefix}{model.base_prefix}.")
    else:
        if problem := _compare(empty, model, _below(model.path, shapes)):
            return problem
        own = {name: shape for name, shape in shapes.items() if name.startswith(model.path)}
        trained = _below(model.path, {name: own[name] for name in own if name in parameters})
        if names := empty.ignored(trained):
            return (
                f"from_pretrained would ignore {some_of(names)}, which the swarm has trained. If "
                f"the program has added them, {OTHER_NAME}; otherwise {OWN_CONFIG}"
            )
        is_found = not empty.lacking(_below(prefix, own))
    if is_found:
        return ""
    return (
        "from_pretrained would not find its tensors under their names, and would make up their "
        f"values: use --prefix {model.path.removesuffix('.')}"
    )


def _compare(empty: EmptyModel, model: TransformersModel, given: Shapes) -> str:
    """Return how the site's model differs from the one that the folder describes, or ""."""
    if names := empty.resized(given):
        return (
            f"the config.json beside it gives {some_of(names)} another shape: {OWN_CONFIG}. If the "
            f"program has replaced layers, {OTHER_NAME}"
        )
    for key, value in model.settings.items():
        if (there := empty.settings.get(key, value)) != value:
            return f"{key} is {there} in the config.json beside it, and not {value}: {OWN_CONFIG}"
    if names := empty.lacking(given):
        return (
            f"the trained model has no {some_of(names)}, and from_pretrained would make up their "
            f"values: {OWN_CONFIG}. If the program has replaced layers, {OTHER_NAME}"
        )
    return ""


def _check_without_model(
    output: Path, config: dict[str, Any], models: Sequence[TransformersModel], given: Shapes
) -> None:
    """Check tensors that belong to no model of the folder's type. They may fit all the same."""
    listed = config.get("architectures")
    names = [*(listed if isinstance(listed, list) else ()), "AutoModel"]
    built = [empty for name in names if (empty := build_empty(output.parent, name)) is not None]
    if any(not (empty.lacking(given) or empty.resized(given)) for empty in built):
        return
    if any(model.model_type == config["model_type"] for model in models):
        advice = "let --prefix name the whole model of transformers"
    elif models:
        advice = OWN_CONFIG
    elif built:
        advice = OTHER_NAME
    else:
        return  # nothing is known of either model
    raise ExportError(
        f"{output} was not written, because these tensors are not those of the "
        f"{config['model_type']} model that the config.json beside it describes: {advice}."
    )
