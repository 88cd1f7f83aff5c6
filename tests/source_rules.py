"""Finds what neither import-linter nor ruff can see, by reading the source's syntax trees.

`pyproject.toml` has their rules: what each package may import, and the banned libraries.
"""

import ast
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path

PACKAGE = "p2pfl_torrent"
VAGUE_NAMES = frozenset({"common", "helper", "helpers", "manager", "managers", "util", "utils"})
TEST_OF_PICKLES = "tests/compatibility/test_recorded_pickles.py"  # loads files as users do
# Only a file with one of these words needs to be parsed.
UNSAFE_WORDS = re.compile(r"\b(allow_pickle|eval|exec)\b")

PURE_SAFETENSORS = frozenset({"safetensors", "safetensors.numpy"})
PURE_NUMPY_RANDOM = frozenset(
    {"BitGenerator", "Generator", "PCG64", "Philox", "SeedSequence", "default_rng"}
)
FILE_FUNCTIONS_OF = {
    "compression.zstd": {"ZstdFile", "open"},
    "io": {"FileIO", "open", "open_code"},
    "networkx": {"read_*", "write_*"},
    "numpy": {"fromfile", "genfromtxt", "load", "loadtxt", "save*"},
    "safetensors": {"safe_open"},
    "safetensors.numpy": {"load_file", "save_file"},
    "sys": {"stderr", "stdin", "stdout"},
}


@dataclass(frozen=True)
class Violation:
    """A broken rule, printed as ``file:line: what``."""

    path: str
    line: int
    what: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.what}"


@dataclass(frozen=True)
class Import:
    """An imported name. A relative ``module`` is made absolute: ``.a`` in core is core.a."""

    line: int
    module: str
    name: str | None  # None for `import module`
    bound_as: str


def package_violations(root: Path, pure: Collection[str]) -> list[Violation]:
    """Find hidden and private imports in root/p2pfl_torrent, and I/O in its pure packages."""
    found: list[Violation] = []
    for path in sorted((root / PACKAGE).rglob("*.py")):
        parts = path.relative_to(root / PACKAGE).with_suffix("").parts
        source = path.read_text(encoding="utf-8")
        imported = imports(source, (PACKAGE, *parts[:-1]))
        name = _package_of(parts)
        problems = [*_private_imports(name, imported), *_hidden_imports(source, name)]
        if name in pure:
            problems += _impure_uses(source, name, imported)
        found += (Violation(path.relative_to(root).as_posix(), *each) for each in sorted(problems))
    return found


def _package_of(parts: tuple[str, ...]) -> str:
    """Return a module's package. Each folder of runlog is one."""
    return ".".join(parts[:2]) if parts[0] == "runlog" and len(parts) > 2 else parts[0]


def everywhere_violations(root: Path, folders: tuple[str, ...]) -> list[Violation]:
    """Find vague file names, and functions that can run code from data, in any of the folders."""
    found: list[Violation] = []
    for path in sorted(path for folder in folders for path in (root / folder).rglob("*.py")):
        relative = path.relative_to(root)
        where = relative.as_posix()
        for part in relative.with_suffix("").parts:
            if VAGUE_NAMES & set(part.lower().split("_")):
                found.append(Violation(where, 1, f"the name {part} does not say what it contains"))
        source = path.read_text(encoding="utf-8")
        if where != TEST_OF_PICKLES and UNSAFE_WORDS.search(source):
            for line, what in _unsafe_loading(source):
                found.append(Violation(where, line, what))
    return found


@lru_cache(maxsize=1)  # all trees together would cost the garbage collector more than they save
def _parsed(source: str) -> ast.Module:
    return ast.parse(source)


@lru_cache(maxsize=1)
def all_nodes(source: str) -> list[ast.AST]:
    """Return the nodes of a module's syntax tree, at any depth."""
    return list(ast.walk(_parsed(source)))


@cache
def imports(source: str, containing: tuple[str, ...]) -> list[Import]:
    """Return all imports of a module in the package ``containing``, including nested ones."""
    return list(_imports(_parsed(source), containing))


def _imports(tree: ast.AST, containing: tuple[str, ...]) -> Iterator[Import]:
    for node in _statements(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                bound = alias.asname or alias.name.split(".")[0]
                yield Import(node.lineno, alias.name, None, bound)
        elif isinstance(node, ast.ImportFrom):
            base = containing[: len(containing) - node.level + 1] if node.level else ()
            module = ".".join((*base, *(node.module.split(".") if node.module else ())))
            for alias in node.names:
                bound = alias.asname or alias.name
                yield Import(node.lineno, module, alias.name, bound)


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements at any depth. It skips expressions, which are most of a tree."""
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child
            yield from _statements(child)


def _private_imports(name: str, found: list[Import]) -> Iterator[tuple[int, str]]:
    for item in found:
        top, *parts = _full_name(item).split(".") if item.name else item.module.split(".")
        if top == PACKAGE and parts and _package_of(tuple(parts)) != name:
            for part in filter(_is_private, parts):
                yield item.line, f"{name} imports {part}, which is private to {parts[0]}"


def _is_private(part: str) -> bool:
    return part.startswith("_") and not part.endswith("__")


def _hidden_imports(source: str, name: str) -> Iterator[tuple[int, str]]:
    """Find imports without an import statement: __import__, import_module, p2pfl_torrent.x.y."""
    for node in all_nodes(source):
        if isinstance(node, ast.Call):
            called = dotted(node.func)
            if called.split(".")[-1] in {"__import__", "import_module"}:
                yield node.lineno, f"{name} imports by {called}: use an import statement"
        elif isinstance(node, ast.Attribute) and dotted(node.value) == PACKAGE:
            yield node.lineno, f"{name} uses {dotted(node)}: use an import statement"


def _impure_uses(source: str, name: str, found: list[Import]) -> Iterator[tuple[int, str]]:
    """Find I/O and randomness in allowed modules: open(), random.random(), np.load."""
    bound = {item.bound_as: _full_name(item) for item in found}
    for item in found:
        if item.module.startswith("safetensors") and item.module not in PURE_SAFETENSORS:
            yield item.line, f"{name} may not import {item.module}: it imports its framework"
        if item.module == "threading" and item.name != "RLock":
            yield item.line, f"{name} is sans-IO and may start no thread"
        if item.name is not None and (reason := _impure(f"{item.module}.{item.name}")):
            yield item.line, f"{name} {reason}"
    for node in all_nodes(source):
        if isinstance(node, ast.Attribute):
            head, _, rest = dotted(node).partition(".")
            if head in bound and (reason := _impure(f"{bound[head]}.{rest}")):
                yield node.lineno, f"{name} {reason}"
        elif isinstance(node, ast.Call):
            called = dotted(node.func)
            head, _, rest = called.partition(".")
            full = f"{bound.get(head, head)}.{rest}" if rest else bound.get(head, head)
            if full in {"open", "print", "input", "breakpoint", "numpy.memmap"}:
                yield node.lineno, f"{name} is sans-IO and calls {full}()"
            seedable = {"random.Random", "numpy.random.default_rng", "numpy.random.SeedSequence"}
            if full in seedable and not (node.args or node.keywords):
                yield (
                    node.lineno,
                    f"{name} calls {full}() without a seed: take a generator as an argument",
                )


def _impure(full: str) -> str | None:
    """Return why a pure package may not use this name, or None if it may."""
    module, _, last = full.rpartition(".")
    if module == "random" and last != "Random":
        return f"uses {full}: take a random.Random as an argument"
    if module == "numpy.random" and last not in PURE_NUMPY_RANDOM:
        return f"uses {full}: take a numpy.random.Generator as an argument"
    for pattern in FILE_FUNCTIONS_OF.get(module, ()):
        if last == pattern or (pattern.endswith("*") and last.startswith(pattern[:-1])):
            return f"is sans-IO and uses {full}"
    return None


def _unsafe_loading(source: str) -> Iterator[tuple[int, str]]:
    """Find eval and exec, also where they are not called, and numpy's way to unpickle."""
    for node in all_nodes(source):
        if isinstance(node, ast.Name) and node.id in {"eval", "exec"}:
            yield node.lineno, f"uses {node.id}"
        elif isinstance(node, ast.keyword) and node.arg == "allow_pickle":
            forbidden = isinstance(node.value, ast.Constant) and node.value.value is False
            if not forbidden:
                yield node.value.lineno, "allows numpy to unpickle"


def _full_name(item: Import) -> str:
    if item.name is not None:
        return f"{item.module}.{item.name}"
    return item.module if item.bound_as != item.module.split(".")[0] else item.bound_as


def dotted(node: ast.expr) -> str:
    """Return ``a.b.c`` as text, or an empty string if the chain does not start with a name."""
    parts: list[str] = []
    while isinstance(node, ast.Attribute):
        parts.append(node.attr)
        node = node.value
    return ".".join([node.id, *reversed(parts)]) if isinstance(node, ast.Name) else ""
