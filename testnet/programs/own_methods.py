"""Checks names of importance methods, aggregators and topologies that only a user's program knows.

The program registers them when it runs, which may be hours into a sweep. So its source is read to
find a misspelt name before anything starts. A name is refused only if the source shows all names
that are registered; otherwise the program checks it.
"""

import ast
import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.membership.registered_topologies import topology_names
from p2pfl_torrent.core.model.aggregators import aggregator_names
from p2pfl_torrent.core.model.importance import importance_methods
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.wording import suggest
from testnet.programs.program_sources import NOT_THE_USERS, imported_packages, source_files
from testnet.programs.workload import Keys

REGISTRIES = {
    "chunk.importance_method": ("register_importance", importance_methods),
    "federate.aggregator": ("register_aggregator", aggregator_names),
    "topology.type": ("register_topology", topology_names),
}
"""By key: the function that registers a name, and the one that lists the known names."""

RUNS_OTHER_CODE = frozenset(
    {"__import__", "import_module", "exec", "exec_module", "run_module", "run_path", "entry_points"}
)
INSTALLED = frozenset({"site-packages", "dist-packages"})


class _UnknownNamesError(Exception):
    """The source does not show all names that the program registers."""


def own_methods(keys: Keys) -> dict[str, str]:
    """Return the keys that name a method which is not built in, with these names."""
    return {
        key: keys[key]
        for key, (_, known) in REGISTRIES.items()
        if isinstance(keys.get(key), str) and keys[key] not in known()
    }


def check_own_methods(program: str, keys: Keys) -> None:
    """Raise ConfigError if a key names a method that is neither built in nor the program's."""
    for key, name in own_methods(keys).items():
        function, built_in = REGISTRIES[key]
        known = list(built_in())
        try:
            for registered in _registered_names(Path(program), function):
                known.append(registered)
                if match_word(name, known) in known:
                    break
            else:
                raise ConfigError(
                    f"{key} may not be {quoted(name)}: {suggest(name, known)} If it is your "
                    f"own, register it in {Path(program).name} ({function})."
                )
        except _UnknownNamesError:
            continue


def _registered_names(program: Path, function: str) -> Iterator[str]:
    """Yield the names that a program and its modules pass to a function, its own files first.

    Raises:
        _UnknownNamesError: a name is computed, or some code cannot be found or read.
    """
    own_files = [program]
    installed_files: list[Path] = []
    seen = set(NOT_THE_USERS)
    for file in own_files:  # grows while it is read
        tree = _parse(_read(file))
        yield from _names_in(tree, function)
        if any(_identifier(node) in RUNS_OTHER_CODE for node in ast.walk(tree)):
            raise _UnknownNamesError
        for module in sorted(set(imported_packages(tree)) - seen):
            seen.add(module)
            for found in _files_of(module, program.parent):
                is_own = INSTALLED.isdisjoint(found.parts)
                (own_files if is_own else installed_files).append(found)
    for file in installed_files:  # too many to parse them all, or to follow their imports
        if function.encode() in (source := _read(file)):
            yield from _names_in(_parse(source), function)


def _names_in(tree: ast.AST, function: str) -> Iterator[str]:
    understood = set()
    for node in ast.walk(tree):  # which yields a call before its function
        if isinstance(node, ast.Call) and _identifier(node.func) == function:
            given = [*node.args, *(each.value for each in node.keywords if each.arg == "name")]
            if given and isinstance(given[0], ast.Constant) and isinstance(given[0].value, str):
                understood.add(node.func)
                yield given[0].value
        is_renamed = isinstance(node, ast.alias) and node.name == function and node.asname
        if is_renamed or (_identifier(node) == function and node not in understood):
            raise _UnknownNamesError


def _identifier(node: ast.AST) -> str:
    """Return the name of a variable or an attribute; "" for other nodes."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _files_of(module: str, beside_program: Path) -> list[Path]:
    """Return the source files of a top-level module or package, without importing it."""
    try:
        spec = PathFinder.find_spec(module, [str(beside_program), *sys.path]) or find_spec(module)
    except (ImportError, ValueError) as error:
        raise _UnknownNamesError from error
    # It may be in a Docker image, or in a folder that the program adds to its path.
    if spec is None:
        raise _UnknownNamesError
    return source_files(spec)


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise _UnknownNamesError from error


def _parse(source: bytes) -> ast.AST:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError) as error:
        raise _UnknownNamesError from error
