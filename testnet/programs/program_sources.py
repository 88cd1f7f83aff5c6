"""Finds the source files of a user's program without running it."""

import ast
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

NOT_THE_USERS = frozenset({"p2pfl_torrent", *sys.stdlib_module_names})


def program_source(program: str) -> bytes:
    """Return the program's file, followed by the modules and packages beside it that it imports."""
    folder = Path(program).absolute().parent
    sources = [Path(program).read_bytes()]
    seen = set(NOT_THE_USERS)
    for source in sources:  # grows while it is read
        for module in sorted(_imports_of(source) - seen):
            seen.add(module)
            for file in _files_beside(module, folder):
                with suppress(OSError):  # a copy that imports it will report that
                    sources.append(file.read_bytes())
    return b"".join(sources)


def imported_packages(tree: ast.AST) -> Iterator[str]:
    """Yield the top-level name of each absolute import."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


def source_files(spec: ModuleSpec) -> list[Path]:
    """Return the Python files of a module or a whole package, in a fixed order."""
    if spec.submodule_search_locations is None:
        return [Path(spec.origin)] if spec.origin and spec.origin.endswith(".py") else []
    return sorted(
        Path(parent, name)
        for folder in spec.submodule_search_locations
        for parent, _, names in os.walk(folder)
        for name in names
        if name.endswith(".py")
    )


def _imports_of(source: bytes) -> set[str]:
    try:
        return set(imported_packages(ast.parse(source)))
    except SyntaxError, ValueError:
        return set()


def _files_beside(module: str, folder: Path) -> list[Path]:
    """Return a module's files if Python would take it from this folder, and else none."""
    spec = PathFinder.find_spec(module, [str(folder)])
    if spec is None:
        return []
    if spec.origin is None:  # a folder without __init__.py yields to an installed package
        installed = PathFinder.find_spec(module)
        if installed is not None and installed.origin is not None:
            return []
    return source_files(spec)
