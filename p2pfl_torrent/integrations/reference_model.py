"""Finds the copy of its model with which a trainer compares it, as DPO and GRPO do."""

from __future__ import annotations

import inspect

from p2pfl_torrent.learning.state import Module, has_same_weights

ATTRIBUTES = ("ref_model", "ref_policy", "reference_model")
STALE_REFERENCE = (
    "The run began with other weights than this program has loaded, but the trainer's reference "
    "model still has the program's. So it would compare the model with the wrong one. Let every "
    "site load the run's start weights before it creates the trainer: the first site's pretrained "
    "model, or the previous run's result, which `p2pfl-torrent export` writes."
)


def calling_trainer() -> object:
    """Return the trainer that is calling a callback, which it does not pass; None if none is."""
    frame = inspect.currentframe()
    while frame is not None:
        caller = frame.f_locals.get("self") if "self" in frame.f_code.co_varnames else None
        if hasattr(caller, "callback_handler"):
            return caller
        frame = frame.f_back
    return None


def uses_reference(trainer: object) -> bool:
    """Whether a trainer has a reference: a copy, a switched-off adapter, or precomputed outputs."""
    if any(isinstance(getattr(trainer, name, None), Module) for name in ATTRIBUTES):
        return True
    return hasattr(trainer, ATTRIBUTES[0]) and bool(getattr(trainer, "beta", 0))


def is_reference_current(trainer: object, model: Module) -> bool:
    """Whether the program has given the trainer a reference that equals the model as it is now."""
    copies = (getattr(trainer, name, None) for name in ATTRIBUTES)
    return any(isinstance(copy, Module) and has_same_weights(copy, model) for copy in copies)
