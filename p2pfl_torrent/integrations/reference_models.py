"""Finds the copy of its model with which a trainer compares it, as DPO and GRPO do."""

import inspect

from p2pfl_torrent.learning.state import Module, has_same_weights

ATTRIBUTES = ("ref_model", "ref_policy", "reference_model")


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
