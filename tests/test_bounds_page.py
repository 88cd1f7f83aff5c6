"""The pages on bounds have the same values as the code."""

import dataclasses
import pkgutil
import re
from pathlib import Path

import pytest

from scripts.event_reference import attributes

DOCS = Path(__file__).parent.parent / "docs"
PAGES = [(DOCS / name).read_text("utf-8") for name in ("reference/bounds.md", "specs/limits.md")]
ROW = re.compile(r"^\| `([\w.]+)` \| ([^|]+) \| [^|]+ \|$", re.MULTILINE)
ROWS = dict(ROW.findall("".join(PAGES)))

PACKAGE = "p2pfl_torrent."


def value_of(name: str) -> object:
    """Return the value of ``package.module.NAME``, or the default of ``...Class.field``."""
    name = name if name.startswith("testnet.") else PACKAGE + name
    owner, _, field = name.rpartition(".")
    value = pkgutil.resolve_name(owner)
    if dataclasses.is_dataclass(value):
        return {f.name: f.default for f in dataclasses.fields(value)}[field]
    return pkgutil.resolve_name(name)


@pytest.mark.parametrize("name", ROWS)
def test_a_bound_has_the_documented_value(name: str) -> None:
    value = value_of(name)
    assert isinstance(value, int | float)
    assert ROWS[name].strip() == f"{value:,}".removesuffix(".0")


def test_no_row_escapes_the_comparison() -> None:
    assert len(ROWS) == sum(page.count("\n| `") for page in PAGES) > 0


@pytest.mark.parametrize(
    "limits",
    [
        "overlay.limits.HostLimits",
        "overlay.pubsub.gossip.GossipLimits",
        "overlay.reach.relay_server.RelayLimits",
    ],
)
def test_all_limits_of_a_host_are_explained(limits: str) -> None:
    kind = pkgutil.resolve_name(PACKAGE + limits)
    assert {field.name for field in dataclasses.fields(kind)} == attributes(kind).keys()
