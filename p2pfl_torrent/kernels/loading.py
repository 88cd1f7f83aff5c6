"""Loads the compiled kernels, and has them compiled first if the cache lacks them."""

import atexit
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from p2pfl_torrent.core.model.kernels import Replacements, install
from p2pfl_torrent.extras import install_command
from p2pfl_torrent.kernels.savings import numpy_timer
from p2pfl_torrent.system.processes import after_fork_in_child

SWITCH_VARIABLE = "P2PFL_TORRENT_KERNELS"
MIN_MODEL_BYTES = 2_000_000  # with less, loading takes longer than a short run saves
COMPILE_SECONDS = 1800.0  # a hundred times the usual time, since the compiler has a low priority
EXIT_SECONDS = 5.0
CODE_MARK = b"\n--- machine code ---\n"  # around it, since Python may print at its start or exit


class KernelError(Exception):
    """numba is installed, but the kernels cannot be used. The message is for the user."""


class _State:
    """What this process has begun. A forked child lacks its threads, and begins anew."""

    def __init__(self) -> None:
        self.reset()
        after_fork_in_child(self.reset)
        # Python may crash if it exits while a thread is inside LLVM.
        atexit.register(lambda: self.in_llvm.acquire(timeout=EXIT_SECONDS))

    def reset(self) -> None:
        self.loader: threading.Thread | None = None
        self.in_llvm = threading.Lock()


_state = _State()


def is_switched_off() -> bool:
    """Whether the user has asked for NumPy alone."""
    return os.environ.get(SWITCH_VARIABLE, "").strip().lower() in ("0", "off", "no", "false")


def has_numba() -> bool:
    """Whether the extra is installed. This does not import it."""
    return sys.modules.get("numba") is not None or find_spec("numba") is not None


def install_in_background(
    model_bytes: int, on_failure: Callable[[str], object]
) -> threading.Thread | None:
    """Begin to load the kernels for this process, if a model of this size gains by them.

    NumPy computes until they are ready. Returns the thread that loads them, if there is one.
    Without the extra, NumPy is timed instead.

    Args:
        on_failure: called in that thread with a message for the user.
    """

    def run() -> None:
        try:
            install(load())
        except KernelError as error:
            on_failure(str(error))

    is_wanted = model_bytes >= MIN_MODEL_BYTES and not is_switched_off()
    if is_wanted and not has_numba():
        install(numpy_timer.replacements())
    elif is_wanted and _state.loader is None:
        _state.loader = loader = threading.Thread(
            target=run, name="p2pfl-torrent kernels", daemon=True
        )
        loader.start()
    return _state.loader


def load() -> Replacements:
    """Return replacements that have passed the check of bits. The first time takes some seconds.

    Raises:
        KernelError: they cannot be compiled or loaded, or compute wrong bits.
    """
    try:
        with _state.in_llvm:
            from p2pfl_torrent.kernels import cache, replacements

            _check_executable_memory()
            paths = cache.cache_paths()
        code = cache.cached(paths, _run_compiler, COMPILE_SECONDS)
        with _state.in_llvm:
            return replacements.checked_replacements(code)
    except KernelError:
        raise
    except Exception as error:  # a broken installation can raise anything
        raise KernelError(
            f"The compiled kernels cannot be used ({error}), so NumPy computes the same results "
            f"more slowly. Run {install_command('kernels')} --upgrade, or set "
            f"{SWITCH_VARIABLE}=off."
        ) from error


def _check_executable_memory() -> None:
    """Raise KernelError where LLVM would load the code without complaint, and a call crash."""
    import llvmlite.binding as llvm

    try:
        llvm.check_jit_execution()
    except OSError as error:
        raise KernelError(
            "This process may not run the compiled kernels, as under systemd's "
            "MemoryDenyWriteExecute or SELinux, so NumPy computes the same results more slowly. "
            f"Allow executable memory, or set {SWITCH_VARIABLE}=off."
        ) from error


def _run_compiler() -> bytes:
    if getattr(sys, "frozen", False):  # sys.executable would run the user's program again
        raise RuntimeError("a frozen program cannot start the compiler")
    # The user's settings for numba are for other code, and could prevent compiling.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("NUMBA_")}
    variables["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
    # Files instead of pipes, which a forked child of this process could hold open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        with subprocess.Popen(
            [sys.executable, "-m", "p2pfl_torrent.kernels.compiler"],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=errors,
            cwd=Path(__file__).parents[2],
            env=variables,
        ) as compiler:
            try:
                status = compiler.wait(COMPILE_SECONDS)
            finally:
                compiler.kill()
        output.seek(0)
        errors.seek(0)
        if status:
            lines = errors.read().decode(errors="replace").strip().splitlines()
            raise RuntimeError(lines[-1] if lines else f"the compiler ended with status {status}")
        _, code, _ = output.read().split(CODE_MARK)
        return code
