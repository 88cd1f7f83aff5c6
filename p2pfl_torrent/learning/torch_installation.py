"""Finds out which torch is installed, and how much GPU memory it has reserved."""

import sys
from dataclasses import dataclass

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.extras import pip_command


@dataclass(frozen=True, slots=True)
class TorchInstallation:
    """The installed torch.

    Attributes:
        threads: number of threads that it uses by default.
        cuda: the CUDA release that it was built for; empty if none.
        accelerator: the type of device that it finds, such as "cuda" or "mps"; empty if none.
    """

    version: str
    threads: int
    cuda: str
    accelerator: str


def find_torch() -> TorchInstallation:
    """Import torch and describe it.

    Raises:
        ConfigError: torch is missing or cannot be imported.
    """
    try:
        import torch
    except (ImportError, OSError) as error:  # OSError: one of its shared libraries does not load
        cause = str(error).splitlines()[0]
        raise ConfigError(
            f"torch cannot be imported ({cause}): run '{pip_command('torch')}'."
        ) from error
    kinds = ("cuda", "mps", "xpu", torch._C._get_privateuse1_backend_name())
    modules = {kind: getattr(torch, kind, None) for kind in kinds} | {"mps": torch.backends.mps}
    return TorchInstallation(
        str(torch.__version__),
        torch.get_num_threads(),
        torch.version.cuda or "",
        next((kind for kind in kinds if getattr(modules[kind], "is_available", bool)()), ""),
    )


def try_devices(kind: str) -> dict[str, str]:
    """Multiply two matrices on each device of a type. Returns each one's error; empty if none."""
    import torch

    errors = {}
    count = torch.cuda.device_count() if kind == "cuda" else 0
    for device in [f"cuda:{index}" for index in range(count)] or [kind]:
        name = device
        try:
            if count:
                name = f"{torch.cuda.get_device_name(device)} ({device})"
            ones = torch.ones(8, 8, device=device)
            errors[name] = "" if (ones @ ones).sum().item() == 8**3 else "a product is wrong"
        except Exception as error:  # noqa: BLE001 - each backend has errors of its own
            errors[name] = str(error).strip().partition("\n")[0] or type(error).__name__
    return errors


def reserved_gpu_memory() -> int | None:
    """Return the bytes that this process has reserved on all GPUs, or None.

    None means that it has used no GPU, or that its allocator has no statistics. The figure includes
    memory that torch keeps for reuse, but not CUDA's own context. This function imports neither
    CUDA nor torch, which a peer that does not train can do without.
    """
    torch = sys.modules.get("torch")
    if torch is None or not torch.cuda.is_initialized():
        return None
    try:
        return sum(int(torch.cuda.memory_reserved(gpu)) for gpu in range(torch.cuda.device_count()))
    except RuntimeError:  # from a pluggable allocator, such as RMM
        return None
