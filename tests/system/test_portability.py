"""Outside ``system``, the package uses only what Linux, macOS and Windows all have."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.source_rules import PACKAGE, all_nodes, dotted, imports
from tests.system.stdlib_names import MODULES, SYSTEMS, missing_names

ROOT = Path(__file__).parents[2]

MODULES_OF_ONE_SYSTEM = set(
    "_winapi ctypes curses fcntl grp msvcrt pty pwd readline resource syslog termios tty "
    "winreg".split()
)
INSTEAD = {
    "os.name": "a function in system",
    "sys.platform": "a function in system",
    "platform.system": "a function in system",
    "os.open": "system.files.open_descriptor",
    "os.fsync": "system.files.sync_file",
    "os.rename": "system.files.replace",
    "os.replace": "system.files.replace",
    "os.remove": "system.files.remove",
    "os.unlink": "system.files.remove",
    "os.kill": "system.processes.ask_to_end",
    "select.select": "system.processes.read_pipe",
    "tempfile.TemporaryDirectory": "system.files.temporary_directory",
}
"""Names that all systems have, but that behave differently on Windows."""


def problems(source: str, *, keeps_files: bool = False) -> Iterator[tuple[int, str]]:
    """Yield the line and a description of everything in a module that is not portable."""
    found = imports(source, (PACKAGE,))
    modules = {item.bound_as: item.module for item in found if item.name is None}
    used = [(item.line, item.module, item.name) for item in found]
    for node in all_nodes(source):
        if isinstance(node, ast.Attribute):
            owner = dotted(node.value).removeprefix("trio.")  # trio.socket has the names of socket
            used.append((node.lineno, modules.get(owner, owner), node.attr))
        elif isinstance(node, ast.Call):
            yield from _call_problems(node, keeps_files)
    for item in found:
        if item.module.split(".")[0] in MODULES_OF_ONE_SYSTEM:
            yield item.line, f"{item.module} differs between systems: add a function to system"
    for line, module, name in used:
        if instead := INSTEAD.get(f"{module}.{name}"):
            yield line, f"{module}.{name} differs on Windows: use {instead}"
        for system, called in SYSTEMS.items():
            if module in MODULES and name in missing_names(module, system):
                yield line, f"{called} has no {module}.{name}: use a function in system"


def _call_problems(call: ast.Call, keeps_files: bool) -> Iterator[tuple[int, str]]:
    method = call.func.attr if isinstance(call.func, ast.Attribute) else None
    has_encoding = any(keyword.arg == "encoding" for keyword in call.keywords)
    if not has_encoding and (method, len(call.args)) in {("read_text", 0), ("write_text", 1)}:
        yield call.lineno, f"{method} does not use UTF-8 on Windows: give an encoding"
    is_rename = method in ("rename", "replace") and len(call.args) == 1 and not call.keywords
    if keeps_files and (method == "unlink" or is_rename):
        yield call.lineno, f"{method} fails on Windows for a file in use: use system.files"


def test_only_system_uses_what_differs_between_systems() -> None:
    found = [
        f"{path.relative_to(ROOT).as_posix()}:{line}: {what}"
        for path in sorted((ROOT / PACKAGE).rglob("*.py"))
        if (package := path.relative_to(ROOT / PACKAGE).parts[0]) != "system"
        for line, what in problems(
            path.read_text(encoding="utf-8"), keeps_files=package in ("store", "runlog", "peer")
        )
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os\nos.pread(1, 2, 3)", "Windows has no os.pread"),
        ("import os as o\no.posix_fadvise", "macOS has no os.posix_fadvise"),
        ("from socket import TCP_NOTSENT_LOWAT", "Windows has no socket.TCP_NOTSENT_LOWAT"),
        ("import trio\ntrio.socket.AF_UNIX", "Windows has no socket.AF_UNIX"),
        ("import signal\nsignal.SIGKILL", "Windows has no signal.SIGKILL"),
        ("def f():\n    import fcntl", "fcntl differs"),
        ("import sys\nsys.platform == 'linux'", "sys.platform differs"),
        ("import os\nos.replace(a, b)", "use system.files.replace"),
        ("path.unlink()", "for a file in use"),
        ("draft.replace(path)", "for a file in use"),
        ("path.read_text()", "give an encoding"),
    ],
)
def test_what_is_not_portable_is_found(source: str, expected: str) -> None:
    assert any(expected in what for _, what in problems(source, keeps_files=True))


def test_what_all_systems_have_is_allowed() -> None:
    source = "import os, signal\nos.fstat(1), signal.SIGTERM, text.replace('a', 'b')"
    assert not list(problems(source, keeps_files=True))
