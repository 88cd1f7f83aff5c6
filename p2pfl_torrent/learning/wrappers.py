"""Removes the wrappers around a model, which each peer chooses itself, from its tensors' names.

``torch.compile`` adds ``_orig_mod.`` to the names in a state_dict; ``nn.DataParallel`` and
``DistributedDataParallel`` add ``module.``; activation checkpointing adds a part to the paths of
modules only. Without these, peers that compile their model or use
several accelerators can train with peers that do not. Opacus adds ``_module.``, which swarms that
were started with it have in their names.
"""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase

from torch import nn

OPACUS_PREFIX = "_module."
CHECKPOINTED = "_checkpoint_wrapped_module"  # the module in torch's checkpoint or offload wrapper


# By class name, because importing torch's OptimizedModule takes long.
_WRAPPERS = {
    "OptimizedModule": "_orig_mod",
    "DataParallel": "module",
    "DistributedDataParallel": "module",
}


def unwrap_model(model: nn.Module) -> nn.Module:
    """Return the module inside all wrappers of the whole model."""
    while (inner := _inner_of(model)) is not None:
        model = inner[1]
    return model


def _inner_of(module: nn.Module) -> tuple[str, nn.Module] | None:
    """Return the name and the module that a wrapper contains; None if this is not a wrapper."""
    attribute = _WRAPPERS.get(type(module).__name__)
    children = list(module.named_children())
    return (
        children[0] if attribute is not None and [attribute] == [n for n, _ in children] else None
    )


def name_unwrapper(model: nn.Module, *, hidden: str = f"{CHECKPOINTED}.") -> Callable[[str], str]:
    """Return a function that removes wrappers from the names and paths of the model's tensors.

    Args:
        hidden: a part that paths have, and the names in a state_dict lack.
    """
    inner = []  # paths of wrapped modules, outermost first
    for path, module in model.named_modules(remove_duplicate=False):
        found = _inner_of(module)
        if found is not None:
            inner.append((f"{path}.{found[0]}." if path else f"{found[0]}.").replace(hidden, ""))

    def unwrapped(name: str) -> str:
        name = name.replace(hidden, "")
        for path in reversed(inner):  # innermost first, so that the outer paths still match
            if name.startswith(path):
                outside = path.removesuffix(".").rpartition(".")[0]
                name = f"{outside}.{name[len(path) :]}" if outside else name[len(path) :]
        return name

    return unwrapped


def without_opacus(model: nn.Module, patterns: Sequence[str] = ()) -> nn.Module:
    """Return the module that Opacus has wrapped; ``model`` if it is no such wrapper.

    Args:
        patterns: glob patterns of tensors' names. If one needs the wrapper's prefix, the wrapper is
            kept.
    """
    if all(kind.__name__ != "AbstractGradSampleModule" for kind in type(model).__mro__):
        return model
    inner = model.get_submodule(OPACUS_PREFIX[:-1])
    needs_prefix = any(
        fnmatchcase(OPACUS_PREFIX + name, pattern) and not fnmatchcase(name, pattern)
        for name in inner.state_dict()
        for pattern in patterns
    )
    return model if needs_prefix else inner


def parameters_by_name(model: nn.Module) -> dict[str, tuple[str, nn.Parameter]]:
    """Return each parameter and its path in ``model``, under each name that a swarm may use."""
    unwrapped = name_unwrapper(model)
    found = {
        unwrapped(path): (path, parameter)
        for path, parameter in model.named_parameters(remove_duplicate=False)
    }
    return {name.removeprefix(OPACUS_PREFIX): entry for name, entry in found.items()} | found


def real_parameters(model: nn.Module) -> dict[str, tuple[str, nn.Parameter]]:
    """As ``parameters_by_name``, without the complex ones, whose gradients are left alone."""
    return {
        name: each for name, each in parameters_by_name(model).items() if not each[1].is_complex()
    }


def unwrap_optimizer[T](optimizer: T) -> T:
    """Return the optimizer inside the wrappers of Opacus and Accelerate, which take no hooks."""
    for attribute in ("original_optimizer", "optimizer"):
        if (inner := getattr(optimizer, attribute, None)) is not None:
            return unwrap_optimizer(inner)  # type: ignore[no-any-return]
    return optimizer
