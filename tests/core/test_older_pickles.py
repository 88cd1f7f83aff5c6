"""Reports and configurations that an earlier release has pickled stay usable."""

import copy

import pytest

from p2pfl_torrent import PeerConfig, RoundReport
from p2pfl_torrent.config.sections import Origin

REPORT = RoundReport(1, 2, "complete", 2, (), 1.0, 0, 0, 0, 1.0, 1.0, 0.0, "ab" * 32)


@pytest.mark.parametrize(
    "value", [REPORT, Origin(given=frozenset({"swarm.name"})), PeerConfig().federate]
)
def test_the_fields_that_a_pickle_lacks_get_their_defaults(value, monkeypatch):
    state = value.__getstate__()[:-2]
    monkeypatch.setattr(type(value), "__getstate__", lambda self: state)
    assert copy.copy(value) == value  # it passes the state on as pickle does
