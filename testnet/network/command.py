"""Runs commands of the system, and reports their errors."""

import json
import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

from testnet.testnet_errors import BackendError

SECONDS = 60.0  # long, since a machine that starts a hundred peers is slow
SYSTEM_FOLDERS = ("/usr/sbin", "/sbin")


def add_system_tools() -> None:
    """Append the folders of tc, nft, iptables and sysctl to PATH: Debian's users lack them."""
    os.environ["PATH"] = os.pathsep.join(dict.fromkeys([*os.get_exec_path(), *SYSTEM_FOLDERS]))


def run_command(
    command: Sequence[str],
    *,
    stdin: str = "",
    timeout: float = SECONDS,
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run a command with some input, and return its output.

    Raises:
        BackendError: the command fails, or takes longer than ``timeout``.
    """
    try:
        done = subprocess.run(
            command,
            input=stdin,
            env=environment,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise BackendError(f"`{_short(command)}` was not done after {timeout:g} s.") from error
    except OSError as error:
        raise BackendError(f"`{_short(command)}` cannot be run: {error.strerror}.") from error
    if done.returncode:
        words = (done.stderr.strip() or done.stdout.strip()).splitlines() or ["no reason given"]
        raise BackendError(f"`{_short(command)}` failed: {words[-1]}")
    return done.stdout


def batch(tool: str, enter: Sequence[str], commands: Sequence[str]) -> None:
    """Run many commands of ``ip`` or ``tc`` in one process, which stops at the first error.

    Raises:
        BackendError: a command failed.
    """
    if commands:
        run_command([*enter, tool, "-batch", "-"], stdin="\n".join(commands) + "\n")


def _short(command: Sequence[str]) -> str:
    text = shlex.join(command)
    return text if len(text) <= 200 else f"{text[:200]}..."


def printed_object(output: str) -> dict[str, Any]:
    """Return the JSON object that a module has printed, among whatever Python itself prints."""
    lines = [line for line in output.splitlines() if line.startswith("{")]
    return dict(json.loads(lines[-1] if lines else output))
