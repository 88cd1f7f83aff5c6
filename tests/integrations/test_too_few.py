"""A site with too few others waits once, ends with the last average, and can resume."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from p2pfl_torrent import (
    ManifestSeen,
    MemberChanged,
    PeerStoppedError,
    SumError,
    WaitingForMembers,
    attach,
    join,
)
from p2pfl_torrent.core.exchange import waiting
from p2pfl_torrent.core.lifecycle import stranding
from p2pfl_torrent.peer.member import services
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import QUIET, Counter
from tests.peer.consortium import config_of, init
from tests.peer.swarms import TEST_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")]
KEYS = {
    "federate.total_round_num": 3,
    "federate.drift_correction": "off",
    "federate.aggregator": "fedavg",
}
SHORT = {"federate.wait_timeout": 3, "federate.absence_timeout": 3}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(services, "INTERVAL", 0.1)
    monkeypatch.setattr(waiting, "DESERTED_SECONDS", 0)


def loop(name, keys=None, stops=lambda round, events: False, steps_done=0):
    """Add 1 at site a and 3 elsewhere in each round, and return the model's value."""
    model = Counter()
    config = config_of(name, KEYS | (keys or {}))
    site = attach(model, config=config, num_samples=1, steps_done=steps_done, **QUIET)
    events = None if site.is_finished else site.peer.events()
    with suppress(SystemExit, PeerStoppedError), closing(site):
        while not site.is_finished and not stops(site.steps_done + 1, events):
            model.learn(1 if name == "a" else 3)
            site.step()
    return model.value


def at_once(*programs):
    with ThreadPoolExecutor(len(programs)) as pool:
        return list(pool.map(lambda program: program(), programs))


def strand_at_once(monkeypatch):
    """Skip the absence time-out of a site with too few others. Joining keeps its time-out."""
    monkeypatch.setattr(waiting.Facts, "strands_at", lambda *_, **__: 0.0)
    monkeypatch.setattr(stranding, "IDLE_PAUSE", stranding.PAUSE)


def wait_for_leaver(events):
    next(each for each in events if isinstance(each, MemberChanged) and each.change == "left")


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("last", "is_for_good", "has_published"),
    [
        pytest.param(2, True, False, id="left for good"),
        pytest.param(3, True, True, id="left for good in the last exchange"),
        pytest.param(2, False, False, id="away"),
        pytest.param(3, False, True, id="away in the last exchange"),
    ],
)
def test_the_last_site_ends_with_the_last_average(last, is_for_good, has_published):
    init("a", "b")
    in_round = threading.Barrier(2, timeout=TEST_TIMEOUT)

    def stays(round, events):
        if round == last:
            in_round.wait()
            if not has_published:
                wait_for_leaver(events)

    def leaves(round, events):
        if round == last:
            in_round.wait()
            if has_published:
                next(
                    each for each in events if isinstance(each, ManifestSeen) and each.round == last
                )
            if not is_for_good:
                raise SystemExit
        return round == last

    keys = {} if is_for_good else SHORT
    with recorded_warnings() as messages:
        values = at_once(lambda: loop("a", keys, stays), lambda: loop("b", keys, leaves))
    assert values == [2 * (last - 1)] * 2
    assert any("To go on, start all sites again" in each for each in messages)
    assert at_once(lambda: loop("a", steps_done=3), lambda: loop("b")) == [6, 6]


@pytest.mark.parametrize("overlap", [False, True])
def test_go_on_ends_the_rounds_of_a_peer_that_is_alone(overlap):
    init("a", "b")
    have_joined = threading.Barrier(2, timeout=TEST_TIMEOUT)

    def program(name):
        model = Counter()
        config = config_of(name, KEYS | {"federate.overlap": overlap})
        with suppress(SystemExit), join(model, config=config, **QUIET) as peer:
            events = peer.events()
            for round in peer.rounds():
                if round == 1 + overlap or name == "b":
                    have_joined.wait()
                    if name == "b":
                        raise SystemExit
                    wait_for_leaver(events)
                    Path("state-a/go-on").touch()
                model.learn()
                peer.exchange(1)
            with pytest.raises(SumError, match="only 1 of the 2"):  # and does not wait again
                peer.sum({"n": 1})
        return model.value

    with recorded_warnings() as messages:
        assert at_once(lambda: program("a"), lambda: program("b")) == [0, 0]
    assert any("ends its rounds" in each for each in messages)


@pytest.mark.first_level
def test_nobody_waits_for_a_site_that_has_left_and_it_gets_the_model_later():
    init("a", "b", "c")
    in_round = threading.Barrier(2, timeout=TEST_TIMEOUT)
    seen_at_a = []

    def stays(round, events):
        if round == 3:
            events.drain()
            in_round.wait()
            wait_for_leaver(events)
            seen_at_a.append(events)
            in_round.wait()

    def is_stopped(round, events):
        if round == 3:
            in_round.wait()
            raise SystemExit

    def restarts():
        loop("b", stops=is_stopped)
        in_round.wait()
        next(each for each in seen_at_a[0] if isinstance(each, WaitingForMembers))
        return loop("b")

    a, b, _ = at_once(
        lambda: loop("a", stops=stays),
        restarts,
        lambda: loop("c", stops=lambda round, _: round == 2),
    )
    assert a == b == pytest.approx(7 / 3 + 4)
    with suppress(SystemExit), join(Counter(), config=config_of("a", KEYS), **QUIET):
        assert loop("c") == a
        raise SystemExit  # or it would stay for b
