"""Finds out which names Python's standard library has on a system, from the stubs in mypy.

Their authors check these stubs against the real modules on Linux, macOS and Windows.
"""

import ast
from collections.abc import Iterable, Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path

SYSTEMS = {"darwin": "macOS", "win32": "Windows"}
MODULES = ("errno", "mmap", "os", "select", "signal", "socket", "subprocess", "time")


@cache
def missing_names(module: str, system: str) -> frozenset[str]:
    """Return the names that a module has on some system, but not on this one."""
    anywhere = {name for each in ("linux", *SYSTEMS) for name in _names(module, each)}
    return frozenset(anywhere - _names(module, system))


@cache
def _names(module: str, system: str) -> set[str]:
    stubs = Path(find_spec("mypy").origin).parent / "typeshed" / "stdlib"
    path = stubs / module / "__init__.pyi" if (stubs / module).is_dir() else stubs / f"{module}.pyi"
    return set(_defined(ast.parse(path.read_bytes()).body, system))


def _defined(statements: Iterable[ast.stmt], system: str) -> Iterator[str]:
    for node in statements:
        if isinstance(node, ast.If):
            holds = _holds(node.test, system)
            if holds is not False:
                yield from _defined(node.body, system)
            if holds is not True:
                yield from _defined(node.orelse, system)
        elif isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.AnnAssign):
            yield ast.unparse(node.target)
        elif isinstance(node, ast.Assign):
            yield from map(ast.unparse, node.targets)
        elif isinstance(node, ast.ImportFrom):
            yield from (alias.asname for alias in node.names if alias.asname)


def _holds(test: ast.expr, system: str) -> bool | None:
    """Evaluate a condition of a stub; None if it depends on Python's version."""
    if isinstance(test, ast.BoolOp):
        values = {_holds(each, system) for each in test.values}
        decisive = isinstance(test.op, ast.Or)
        return decisive if decisive in values else None if None in values else not decisive
    if isinstance(test, ast.Compare) and ast.unparse(test.left) == "sys.platform":
        return (ast.literal_eval(test.comparators[0]) == system) == isinstance(test.ops[0], ast.Eq)
    return None
