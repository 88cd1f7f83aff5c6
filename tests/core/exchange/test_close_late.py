"""Closing a missed round, because no member has the weights of a later one."""

import pytest

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import RoundClosed
from tests.core.swarm_world import World


def test_a_missed_round_is_reported_like_any_other() -> None:
    world = World("abc")
    world.begin(1, "a")
    for name in "bc":
        world.feed("a", ev.ManifestGossip(PeerId(name), world.update(name, 4).encode()))
    world.publish("a")
    assert world["a"].missed == [1]
    effects = world.feed("a", ev.CloseMissedRound())
    [closed] = [effect for effect in effects if isinstance(effect, ev.CloseRound)]
    assert closed.closed_by == "deadline"
    assert [(c.manifest.owner, c.manifest.round) for c in closed.contributions] == [("a", 1)]
    assert RoundClosed(1, "deadline", 0.0) in world["a"].told(RoundClosed)


def test_only_a_missed_round_can_be_closed_late() -> None:
    world = World("ab")
    world.begin(1)
    with pytest.raises(LocalProtocolError, match="training"):
        world.feed("a", ev.CloseMissedRound())
