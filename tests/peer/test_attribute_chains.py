"""The public classes and the schedules use their own parts, and do not reach through them."""

import ast
from pathlib import Path

import p2pfl_torrent

PACKAGE = Path(p2pfl_torrent.__file__).parent
FILES = ("peer/*.py", "peer/ranks/*.py", "integrations/*_schedule.py")
RECORDS = {"self", "parts", "_parts"}  # these only hold a class's own parts
VALUES = {"config", "_config", "terms", "setup"}  # immutable, so any depth is harmless


def long_chains(source: str) -> set[str]:
    """Return the uses of more than ``part.inner.name``, and the assignments to such a name."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        names = ast.unparse(node).split(".") if isinstance(node, ast.Attribute) else []
        if names and all(map(str.isidentifier, names)) and VALUES.isdisjoint(names):
            limit = 2 if isinstance(node.ctx, ast.Store) else 3
            if sum(name not in RECORDS for name in names) > limit:
                found.add(".".join(names))
    return found


def test_a_long_chain_is_found():
    assert long_chains("self._parts.runner.member.work.warn()")
    assert long_chains("self._member.losses.end_loss = 1")
    assert not long_chains("self._member.work.report(self.config.federate.overlap)")


def test_no_class_reaches_through_its_parts():
    found = {
        path.name: chains
        for pattern in FILES
        for path in PACKAGE.glob(pattern)
        if (chains := long_chains(path.read_text(encoding="utf-8")))
    }
    assert not found, "give the nearer part a method for this"
