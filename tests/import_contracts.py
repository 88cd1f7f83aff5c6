"""Two types of contract for import-linter, which `pyproject.toml` uses."""

import sys
from graphlib import CycleError, TopologicalSorter

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output

PACKAGE = "p2pfl_torrent"

# The parts of the standard library without files, clocks, randomness and logging.
PURE_STDLIB = frozenset(
    """
    __future__ abc array base64 binascii bisect collections compression contextlib contextvars copy
    dataclasses decimal difflib enum fractions functools graphlib hashlib heapq hmac io ipaddress
    itertools json math numbers operator random re statistics string struct sys textwrap types
    typing unicodedata weakref zlib
    """.split()
)
PURE_LOCK = (f"{PACKAGE}.core.decoding", "threading")  # it starts no thread and decides nothing


class _ListsProblems(Contract):
    def render_broken_contract(self, check: ContractCheck) -> None:
        for problem in check.metadata["problems"]:
            output.print_error(problem)


def _result(problems: list[str]) -> ContractCheck:
    return ContractCheck(kept=not problems, metadata={"problems": problems})


class AllowedImports(_ListsProblems):
    """Each package imports only what its entry in ``packages`` lists; every package needs one.

    An entry has the other packages of this library, a semicolon, and the third-party libraries.
    The packages in ``pure`` may use only ``PURE_STDLIB`` of the standard library.
    """

    packages = fields.ListField(subfield=fields.StringField())
    pure = fields.ListField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        rules = read_rules(self.packages)
        problems = []
        for module in sorted(graph.find_descendants(PACKAGE) | {PACKAGE}):
            own = _package_of(module, rules)
            if own not in rules:
                problems.append(f"{module} has no rules: list what {own} may import")
                continue
            for target in sorted(graph.find_modules_directly_imported_by(module)):
                if reason := self._refusal(module, target, rules):
                    [first, *_] = graph.get_import_details(importer=module, imported=target)
                    problems.append(f"{module}:{first['line_number']}: {own} {reason}")
        return _result(problems)

    def _refusal(self, module: str, target: str, rules: dict[str, set[str]]) -> str:
        own = _package_of(module, rules)
        if target == "asyncio":
            return "imports asyncio: this library uses trio"
        if target in sys.stdlib_module_names:
            is_pure = target in PURE_STDLIB or (module, target) == PURE_LOCK
            return "" if is_pure or own not in self.pure else f"is sans-IO, but imports {target}"
        name = f".{_package_of(target, rules)}" if target.startswith(PACKAGE) else target
        return "" if name in {f".{own}", *rules[own]} else f"may not import {target}"


def read_rules(entries: list[str]) -> dict[str, set[str]]:
    """Return what each package may import. Our own packages begin with a dot."""
    rules = {}
    for entry in entries:
        name, _, allowed = entry.partition(":")
        packages, _, libraries = allowed.partition(";")
        rules[name] = {f".{each}" for each in packages.split()} | set(libraries.split())
    return rules


def _package_of(module: str, rules: dict[str, set[str]]) -> str:
    """Return the key of the rules for a module: that of its subpackage, if it has one."""
    parts = module.split(".")[1:] or ["__init__"]
    subpackage = ".".join(parts[:2])
    return subpackage if subpackage in rules else parts[0]


class NoCircles(_ListsProblems):
    """No modules import each other in a circle."""

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        imported = graph.find_modules_directly_imported_by
        try:
            TopologicalSorter({each: imported(each) - {each} for each in graph.modules}).prepare()
        except CycleError as error:
            return _result([f"a circle: {' -> '.join(reversed(error.args[1]))}"])
        return _result([])
