"""TorchScript for the tests of scripted models. Torch 2.16 no longer has it."""

import pytest
import torch


def scripted(model: torch.nn.Module) -> torch.nn.Module:
    """Return ``torch.jit.script(model)``; skip the test if this torch cannot script."""
    script = getattr(getattr(torch, "jit", None), "script", None)
    if script is None:
        pytest.skip("this torch has no TorchScript")
    return script(model)
