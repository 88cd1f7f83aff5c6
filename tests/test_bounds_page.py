"""The page on bounds has the same values as the code, and the code explains every bound."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
import pkgutil
import re
from pathlib import Path

import pytest

from scripts.event_reference import attributes

PAGE = (Path(__file__).parent.parent / "docs" / "reference" / "bounds.md").read_text("utf-8")
ROW = re.compile(r"^\| `([\w.]+)` \| ([^|]+) \| [^|]+ \|$", re.MULTILINE)
ROWS = dict(ROW.findall(PAGE))

PACKAGE = "p2pfl_torrent."
WIRE = (
    "core.genesis", "core.membership.admission", "core.membership.credentials",
    "core.membership.member_messages", "core.membership.member_table", "core.membership.statements",
    "core.model.tensors", "core.exchange.inbox", "core.secure_sums.secret_sharing",
    "core.secure_sums.sum_group", "core.secure_sums.sum_messages", "protocols.sum_protocol",
    "core.routes.reduce.quotas", "core.transfer.average_manifest",
    "core.transfer.manifest", "core.routes.reduce.uplinks", "protocols.probe_protocol",
    "core.transfer.manifest_requests", "core.transfer.messages", "core.transfer.reputation",
    "core.transfer.update_aliases", "drivers.edges", "drivers.exchange_driver",
    "drivers.membership_driver", "overlay.connection.dialing", "overlay.pubsub.gossip",
    "overlay.pubsub.gossip_packets", "overlay.limits", "overlay.connection.name_lookup",
    "overlay.connection.receive_budget", "protocols.admission_protocol",
    "protocols.member_protocol", "protocols.state_protocol", "overlay.reach.autonat",
    "overlay.reach.hole_punching", "overlay.libp2p_messages", "overlay.reach.observed_address",
    "overlay.connection.http_proxy", "overlay.reach.lan_discovery", "overlay.connection.websocket",
    "peer.joining.lan_search", "peer.joining.refusals",
    "core.value_sums.messages", "protocols.request_protocol", "core.record.entries",
    "core.record.record", "core.record.sync", "core.record.earlier_runs",
    "core.transfer.checkpoint_pieces", "core.round.patches", "protocols.piece_protocol",
    "peer.weights.shared_files",
)  # fmt: skip
"""Modules in which every constant ``MAX_…`` limits what other peers may send or request."""


def value_of(name: str) -> object:
    """Return the value of ``package.module.NAME``, or the default of ``...Class.field``."""
    owner, _, field = name.rpartition(".")
    value = pkgutil.resolve_name(PACKAGE + owner)
    if dataclasses.is_dataclass(value):
        return {f.name: f.default for f in dataclasses.fields(value)}[field]
    return pkgutil.resolve_name(PACKAGE + name)


@pytest.mark.parametrize("name", ROWS)
def test_a_bound_has_the_documented_value(name: str) -> None:
    value = value_of(name)
    assert isinstance(value, int | float)
    assert ROWS[name].strip() == f"{value:,}".removesuffix(".0")


@pytest.mark.parametrize("module", WIRE)
def test_all_bounds_of_a_module_are_explained(module: str) -> None:
    source = inspect.getsource(importlib.import_module(PACKAGE + module))
    lines = [*source.splitlines(), ""]
    own = [each for each in ast.parse(source).body if lines[each.lineno - 1].startswith("MAX_")]
    assert own
    for bound in own:
        definition = "\n".join(lines[bound.lineno - 1 : bound.end_lineno])
        assert "  # " in definition or lines[bound.end_lineno or 0].startswith('"""'), definition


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
