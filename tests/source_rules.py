"""Finds imports that the architecture does not allow, by reading the source's syntax trees.

`RULES` lists, for each package in `p2pfl_torrent`, which other packages and third-party libraries
it may import, and whether it may use files, clocks, randomness and logging. `CORE_LAYERS` does the
same for the packages in `core`. Imports inside functions and under TYPE_CHECKING count, too.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

PACKAGE = "p2pfl_torrent"
VAGUE_NAMES = frozenset({"common", "helper", "helpers", "manager", "managers", "util", "utils"})
UNSAFE_LOADERS = frozenset(
    {"cPickle", "cloudpickle", "dill", "joblib", "marshal", "pickle", "shelve"}
)
# Only a file with one of these words can run code from data, so no other needs to be parsed.
TEST_OF_PICKLES = "tests/compatibility/test_recorded_pickles.py"  # loads files as users do
UNSAFE_WORDS = re.compile(rf"\b(allow_pickle|eval|exec|load|{'|'.join(UNSAFE_LOADERS)})\b")

# The parts of the standard library without files, clocks, randomness and logging.
PURE_STDLIB = frozenset(
    """
    __future__ abc array base64 binascii bisect collections contextlib contextvars copy dataclasses
    decimal difflib enum fractions functools graphlib hashlib heapq hmac io ipaddress itertools json
    math numbers operator random re statistics string struct sys textwrap types typing unicodedata
    weakref zlib
    """.split()
)
PURE_LOCK = ("threading", "RLock")  # for core.decoding; it starts no thread and decides nothing
PURE_SAFETENSORS = frozenset({"safetensors", "safetensors.numpy"})
PURE_NUMPY_RANDOM = frozenset(
    {"BitGenerator", "Generator", "PCG64", "Philox", "SeedSequence", "default_rng"}
)
FILE_FUNCTIONS_OF = {
    "io": {"FileIO", "open", "open_code"},
    "networkx": {"read_*", "write_*"},
    "numpy": {"fromfile", "genfromtxt", "load", "loadtxt", "save*"},
    "safetensors": {"safe_open"},
    "safetensors.numpy": {"load_file", "save_file"},
    "sys": {"stderr", "stdin", "stdout"},
}


@dataclass(frozen=True)
class PackageRules:
    """What the modules of one package may import.

    Attributes:
        packages: other packages of this library.
        third_party: packages of other projects.
        pure: whether only ``PURE_STDLIB`` is allowed, and no function that does I/O.
    """

    packages: frozenset[str] = frozenset()
    third_party: frozenset[str] = frozenset()
    pure: bool = False


def may_import(packages: str = "", third_party: str = "", *, pure: bool = False) -> PackageRules:
    """Create rules from space-separated names."""
    return PackageRules(frozenset(packages.split()), frozenset(third_party.split()), pure)


TRIO = "trio outcome exceptiongroup"
BELOW_PEER = "config core drivers learning overlay protocols runlog statistics store"

RULES = {
    "core": may_import(
        "wording", "blake3 cryptography numpy safetensors msgspec zstandard", pure=True
    ),
    "system": may_import("", "psutil"),
    "store": may_import("core system", "blake3 numpy safetensors msgspec"),
    "kernels": may_import("core extras system", "blake3 llvmlite msgspec numba numpy"),
    "drivers": may_import("core", f"{TRIO} numpy msgspec"),
    "protocols": may_import("core drivers", f"{TRIO} libp2p multiaddr msgspec numpy"),
    "overlay": may_import(
        "core drivers system version",
        f"{TRIO} libp2p multiaddr dns psutil base58 nacl cryptography noise google msgspec "
        "h11 wsproto zeroconf miniupnpc",
    ),  # libp2p uses those from base58 to google for keys, handshakes and messages
    # the only package with torch
    "learning": may_import(
        "core extras system wording",
        "torch torchvision numpy safetensors msgspec sklearn transformers",
    ),
    "config": may_import("core extras system wording", "yaml msgspec"),
    "statistics": may_import("core", "msgspec"),
    "runlog.history": may_import("core wording", pure=True),
    "runlog": may_import("core runlog.history system wording", "msgspec"),
    "runlog.view": may_import("core runlog runlog.history system wording", "rich"),
    "runlog.page": may_import("core extras runlog runlog.history wording", "jinja2 matplotlib"),
    "runlog.comparison": may_import("core runlog runlog.history runlog.page wording", "matplotlib"),
    "metrics": may_import("core runlog.history system", "prometheus_client"),
    "peer": may_import(
        f"{BELOW_PEER} kernels metrics runlog.history runlog.view system wording",
        f"{TRIO} blake3 multiaddr numpy msgspec safetensors",
    ),
    "integrations": may_import(
        "config core learning peer system wording",
        "transformers lightning flwr msgspec numpy",
    ),
    "extras": may_import(),
    "version": may_import(),
    "wording": may_import(pure=True),
    "cli": may_import(
        "config core extras kernels learning peer runlog runlog.history runlog.page runlog.view "
        "runlog.comparison statistics system wording __init__",
        f"{TRIO} argcomplete matplotlib rich msgspec numpy yaml",
    ),  # imports many, as any program that uses the library
    "__init__": may_import("config core integrations peer statistics system version"),
    "__main__": may_import("cli"),
}

CORE_LAYERS = (
    "parsing",
    "program",
    "model",
    "privacy",
    "secure_sums",
    "terms",
    "transfer",
    "adaptation",
    "membership",
    "seals",
    "exchange",
    "routes",
    "lifecycle",
    "round",
    "value_sums",
    "agreement",
    "record",
)
"""The packages in core, the lowest first. Each may import those below it.

All may import the modules directly in core, such as ``core.peers``.
"""

PEER_LAYERS = ("outputs", "node", "network", "weights", "joining", "member", "model")
"""The lower folders of peer, the lowest first. Each may import only those below it.

The modules directly in peer build on them, and the other folders build on those modules.
"""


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
    climbs: int = 0  # how many packages a relative import goes up


def package_violations(root: Path, rules: dict[str, PackageRules] = RULES) -> list[Violation]:
    """Find all violations of the import rules in root/p2pfl_torrent, by file and line."""
    found: list[Violation] = []
    for path in sorted((root / PACKAGE).rglob("*.py")):
        parts = path.relative_to(root / PACKAGE).with_suffix("").parts
        where = path.relative_to(root).as_posix()
        name = _rules_name(parts, rules)
        if name not in rules:
            what = f"{PACKAGE}.{name} has no rules: add it to RULES, with what it may import"
            found.append(Violation(where, 1, what))
            continue
        source = path.read_text(encoding="utf-8")
        containing = (PACKAGE, *parts[:-1])
        for line, what in _module_violations(source, containing, name, rules):
            found.append(Violation(where, line, what))
        if name == "core" and len(parts) > 2:
            for line, what in _core_violations(source, containing, parts[1]):
                found.append(Violation(where, line, what))
        if name == "peer" and len(parts) > 2 and parts[1] in PEER_LAYERS:
            for line, what in _peer_violations(source, containing, parts[1]):
                found.append(Violation(where, line, what))
    return sorted(found, key=lambda violation: (violation.path, violation.line))


def _rules_name(parts: tuple[str, ...], rules: dict[str, PackageRules]) -> str:
    """Return the key of the rules for a path: that of its subpackage, if it has one."""
    subpackage = ".".join(parts[:2])
    return subpackage if subpackage in rules else parts[0]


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
            for line, what in _unsafe_loading(source, relative.parent.parts):
                found.append(Violation(where, line, what))
    return found


def import_circle(root: Path) -> list[str]:
    """Return modules of root/p2pfl_torrent that import each other in a circle; empty if none do.

    Imports inside functions and under ``TYPE_CHECKING`` count. The first module is also the last.
    """
    files = {
        path.relative_to(root).with_suffix(""): path for path in root.glob(f"{PACKAGE}/**/*.py")
    }
    names = {each: ".".join(each.parts).removesuffix(".__init__") for each in files}
    modules, graph = set(names.values()), {}
    for each, path in sorted(files.items()):
        targets = set()
        for item in imports(path.read_text(encoding="utf-8"), each.parent.parts):
            submodule = f"{item.module}.{item.name}"
            targets.add(submodule if submodule in modules else item.module)
        graph[names[each]] = sorted(targets - {names[each]})
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1][::-1]
    return []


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
                yield Import(node.lineno, module, alias.name, bound, max(0, node.level - 1))


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements at any depth. It skips expressions, which are most of a tree."""
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child
            yield from _statements(child)


def _module_violations(
    source: str, containing: tuple[str, ...], name: str, rules: dict[str, PackageRules]
) -> Iterator[tuple[int, str]]:
    """Yield the line and a description of each import that breaks a module's rules."""
    allowed = rules[name]
    found = imports(source, containing)
    for item in found:
        top = item.module.split(".")[0]
        if top == PACKAGE:
            yield from _own_import(item, name, allowed, rules, depth=len(containing))
        elif top in sys.stdlib_module_names:
            if top == "asyncio":
                yield item.line, f"{name} imports asyncio: this library uses trio"
            elif allowed.pure and top not in PURE_STDLIB and (top, item.name) != PURE_LOCK:
                yield item.line, f"{name} is sans-IO and may not import {item.module}"
        elif top not in allowed.third_party:
            yield item.line, f"{name} may not import {item.module}"
        elif allowed.pure and top == "safetensors" and item.module not in PURE_SAFETENSORS:
            yield item.line, f"{name} may not import {item.module}: it imports its framework"
    yield from _hidden_imports(source, name, allowed, rules)
    if allowed.pure:
        yield from _impure_uses(source, name, found)


def _core_violations(
    source: str, containing: tuple[str, ...], package: str
) -> Iterator[tuple[int, str]]:
    """Yield the line and a description of each import of a higher package in core."""
    if package not in CORE_LAYERS:
        yield 1, f"core.{package} has no rules: add it to CORE_LAYERS, above what it imports"
        return
    above = CORE_LAYERS[CORE_LAYERS.index(package) + 1 :]
    for item in imports(source, containing):
        full = item.module if item.name is None else f"{item.module}.{item.name}"
        parts = full.split(".")
        is_above = parts[:2] == [PACKAGE, "core"] and parts[2:] and parts[2] in above
        if is_above:
            yield item.line, f"core.{package} may not import core.{parts[2]}, which is above it"


def _peer_violations(
    source: str, containing: tuple[str, ...], folder: str
) -> Iterator[tuple[int, str]]:
    """Yield the line and a description of each import of a higher part of peer."""
    allowed = PEER_LAYERS[: PEER_LAYERS.index(folder) + 1]
    for item in imports(source, containing):
        parts = f"{item.module}.{item.name}".split(".")
        if parts[:2] == [PACKAGE, "peer"] and parts[2] not in allowed:
            yield item.line, f"peer.{folder} may not import peer.{parts[2]}, which is above it"


def _own_import(
    item: Import, name: str, allowed: PackageRules, rules: dict[str, PackageRules], *, depth: int
) -> Iterator[tuple[int, str]]:
    """Check an import from this library: allowed, absolute, and not private."""
    if (item.module, item.name) == (PACKAGE, "__version__"):
        return  # imports only the standard library
    parts = item.module.split(".")
    if len(parts) > 1:
        target = _rules_name((*parts[1:], item.name or ""), rules)
    elif item.name in rules:
        target = item.name
    else:
        target = "__init__"  # imports `peer`, and so everything
    if target == name:
        return
    if item.climbs:
        yield (
            item.line,
            f"{name} has a relative import of another package: write {PACKAGE}.{target}",
        )
    if target not in allowed.packages:
        shown = PACKAGE if target == "__init__" else f"{PACKAGE}.{target}"
        yield item.line, f"{name} may not import {shown}"
    private = [part for part in (*parts[1:], item.name or "") if _is_private(part)]
    if private:
        yield item.line, f"{name} imports {private[0]}, which is private to {target}"


def _is_private(part: str) -> bool:
    return part.startswith("_") and not part.endswith("__")


def _hidden_imports(
    source: str, name: str, allowed: PackageRules, rules: dict[str, PackageRules]
) -> Iterator[tuple[int, str]]:
    """Find imports without an import statement: __import__, import_module, p2pfl_torrent.x.y."""
    for node in all_nodes(source):
        if isinstance(node, ast.Call):
            called = dotted(node.func)
            if called.split(".")[-1] in {"__import__", "import_module"}:
                yield node.lineno, f"{name} imports by {called}: use an import statement"
        elif isinstance(node, ast.Attribute):
            reached = dotted(node).split(".")
            is_ours = len(reached) == 2 and reached[0] == PACKAGE and reached[1] in rules
            if is_ours and reached[1] != name and reached[1] not in allowed.packages:
                yield node.lineno, f"{name} may not use {'.'.join(reached)}"


def _impure_uses(source: str, name: str, found: list[Import]) -> Iterator[tuple[int, str]]:
    """Find I/O and randomness in allowed modules: open(), random.random(), np.load."""
    bound = {item.bound_as: _full_name(item) for item in found}
    for item in found:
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


def _unsafe_loading(source: str, containing: tuple[str, ...]) -> Iterator[tuple[int, str]]:
    """Find pickle and the like, torch.load, eval and exec: data must never run as code."""
    found = imports(source, containing)
    bound = {item.bound_as: _full_name(item) for item in found}
    for item in found:
        if item.module.split(".")[0] in UNSAFE_LOADERS:
            yield item.line, f"imports {item.module}, which can run code from the data it reads"
        elif _full_name(item) in {"torch.load", "torch.jit.load", "torch.serialization.load"}:
            yield item.line, f"imports {_full_name(item)}, which unpickles"
    for node in all_nodes(source):
        if isinstance(node, ast.Attribute):
            head, _, rest = dotted(node).partition(".")
            full = f"{bound.get(head, head)}.{rest}"
            if full in {"torch.load", "torch.jit.load", "torch.serialization.load"}:
                yield node.lineno, f"uses {full}, which unpickles"
            elif full in {"builtins.eval", "builtins.exec"}:
                yield node.lineno, f"uses {full}"
        elif isinstance(node, ast.Name) and node.id in {"eval", "exec"}:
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
