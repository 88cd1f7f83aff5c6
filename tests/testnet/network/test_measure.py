"""Comparing measured links with the plan."""

import dataclasses
import io
import json
import os
import re
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from rich.console import Console

from testnet.backends.netns import NetnsBackend
from testnet.network import measure, probe
from testnet.network.command import run_command
from testnet.network.measure import (
    LinkMeasurement,
    compare_with_plan,
    is_improbable,
    require,
    table,
)
from testnet.plans.plan import LinkShape
from testnet.testnet_errors import TestnetError, Unavailable
from tests.testnet import fleets

RUN = f"test-measure-{os.getpid()}"
WANTED = LinkShape(10e6, 50e6, 0.03, 0.01)
GOOD = LinkMeasurement("peer-1", "pi", WANTED, 10.4e6, 46e6, 0.0605, 1000, 12, 8)


def reason() -> str:
    try:
        NetnsBackend(fleets.plan(RUN, [WANTED], shaping="queue"), Path("/nowhere")).check()
    except Unavailable as error:
        return str(error)
    return ""


def test_links_within_tolerance_pass() -> None:
    assert compare_with_plan(GOOD, 0.1).wrong == ()
    require([compare_with_plan(GOOD, 0.1)])
    unmeasured = dataclasses.replace(GOOD, down=None, unverified=("down 1000 Mbit/s",))
    assert compare_with_plan(unmeasured, 0.1).wrong == ()


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"up": 8.9e6}, "8.9 instead of 10 Mbit/s up"),
        ({"down": 56e6}, "56 instead of 50 Mbit/s down"),
        ({"round_trip": 0.0695}, "69.5 instead of 60.0 ms"),
        ({"round_trip": 0.0503}, "50.3 instead of 60.0 ms"),
        ({"round_trip": None}, "No echo returns to peer-1"),
        ({"lost_up": 30}, "loses 30 of 1000 packets up instead of 1.00%"),
        ({"lost_down": 0}, "loses 0 of 988 packets down"),
    ],
)
def test_links_beyond_tolerance_are_reported(change: dict[str, float | None], says: str) -> None:
    checked = compare_with_plan(dataclasses.replace(GOOD, **change), 0.1)  # type: ignore[arg-type]
    assert len(checked.wrong) == 1
    assert says in checked.wrong[0]
    with pytest.raises(TestnetError, match="Links are not as planned"):
        require([GOOD, checked])


def test_random_losses_are_accepted() -> None:
    assert not is_improbable(16, 1000, 0.01, 0.0027)  # within three sigmas
    assert is_improbable(22, 1000, 0.01, 0.0027)
    assert not is_improbable(0, 100, 0.01, 0.0027)
    assert is_improbable(1, 1000, 0.0, 0.0027)
    assert not is_improbable(0, 1000, 0.0, 0.0027)
    assert not is_improbable(0, 0, 0.01, 0.0027)
    assert is_improbable(99, 100, 1.0, 0.0027)


def test_with_shaped_rates_alone_delay_is_not_expected() -> None:
    plan = fleets.plan(RUN, [WANTED], shaping="rates")
    assert measure.wanted(plan, WANTED) == LinkShape(10e6, 50e6)


def test_in_a_large_fleet_some_links_of_each_kind_are_measured() -> None:
    many = fleets.plan(RUN, [WANTED] * 90 + [LinkShape(1e6, 1e6)] * 10, shaping="queue")
    chosen = measure.peers_to_measure(many)
    assert [peer.link for peer in chosen] == [WANTED] * 10 + [LinkShape(1e6, 1e6)] * 10
    assert len(measure.peers_to_measure(fleets.plan(RUN, [WANTED] * 20, shaping="queue"))) == 20
    assert measure.peers_to_measure(fleets.plan(RUN, [WANTED], shaping="none")) == []


def test_fast_links_are_measured_alone() -> None:
    rates = [100e6, 5e6, 50e6, 100e6, 1e9]
    peers = fleets.plan(RUN, [LinkShape(up=rate) for rate in rates], shaping="queue").peers
    together = [[peer.link.up for peer in group] for group in measure.groups(peers)]
    assert together == [[1e9, 5e6, 50e6], [100e6], [100e6]]  # the first is too fast to be measured


def test_the_rate_is_the_best_over_a_longer_time() -> None:
    steady = [(second / 10, second * 100) for second in range(11)]
    assert probe.best_rate(steady, 0.5) == pytest.approx(8000)
    stalled = [(now, min(count, 600)) for now, count in steady]
    assert probe.best_rate(stalled, 0.5) == pytest.approx(8000)
    assert probe.best_rate(stalled, 0.95) < 5500
    assert probe.best_rate([], 0.5) == 0.0


@pytest.mark.parametrize("rate", [128e3, 2e6, 200e6])
def test_the_probe_sends_enough_to_fill_a_link(rate: float, monkeypatch) -> None:
    now, sent = [0.0], []

    def sleep(seconds: float) -> None:
        now[0] += seconds + 0.001  # a timer is late

    monkeypatch.setattr(probe, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    data = SimpleNamespace(sendto=lambda datagram, _: sent.append(len(datagram) + probe.OVERHEAD))
    probe.flood(data, None, rate, 2.0)
    assert 1.2 * rate < sum(sent) * 8 / 2.0 < 1.4 * rate


@pytest.mark.parametrize(("share", "is_refused"), [(0.91, False), (0.89, True), (0.5, True)])
def test_by_default_a_link_may_differ_by_a_tenth(
    share: float, is_refused: bool, monkeypatch
) -> None:
    def answer(node: str, words: list[str], seconds: float) -> str:
        echoes = {"sent": 1000, "arrived": 990, "returned": 980, "round_trip": 2 * WANTED.delay}
        return json.dumps({**echoes, "up": share * WANTED.up, "down": WANTED.down})

    monkeypatch.setattr(measure, "_serve", lambda backend: None)
    plan = fleets.plan(RUN, [WANTED], shaping="queue")
    [link] = measure.measure(SimpleNamespace(plan=plan, stop=lambda *_: None, run_command=answer))
    assert bool(link.wrong) == is_refused


def kernel_rate(enter: tuple[str, ...], device: str) -> float:
    shown = run_command([*enter, "tc", "class", "show", "dev", device])
    [(number, prefix)] = set(re.findall(r"(?:rate|ceil) (\d+)([KM]?)bit", shown))
    return int(number) * {"": 1, "K": 1e3, "M": 1e6}[prefix]


@pytest.mark.netns
@pytest.mark.skipif(bool(reason()), reason=reason())
def test_links_are_set_to_exactly_what_was_planned(tmp_path: Path) -> None:
    changed = LinkShape(128e3, 3e6, 0.2, 0.05)
    backend = NetnsBackend(fleets.plan(RUN, [WANTED, WANTED], shaping="queue"), tmp_path)
    try:
        backend.build()
        backend.shape("peer-2", changed)
        delays = json.loads(backend._table_file.read_text())
        for peer, link in zip(backend.plan.peers, (WANTED, changed), strict=True):
            cable = backend.veth_pair(peer.name)
            assert kernel_rate(cable.enter_node, cable.device) == link.up
            assert kernel_rate(cable.enter_switch, cable.switch_device) == link.down
            assert delays[peer.address] == [link.delay, link.loss]
    finally:
        backend.remove()


def test_loopback_traffic_is_not_counted() -> None:
    head = "Inter-|   Receive\n face |bytes packets\n"
    numbers = " 70 1 0 0 0 0 0 0 30 1 0 0 0 0 0 0\n"
    assert probe.carried(f"{head}    lo:{numbers}  eth0:{numbers}") == (30, 70)


def test_measurements_are_printed_and_written() -> None:
    wrong = compare_with_plan(dataclasses.replace(GOOD, up=5e6), 0.1)
    console = Console(file=io.StringIO(), width=120)
    figures = [GOOD, wrong, dataclasses.replace(GOOD, down=None, round_trip=None)]
    console.print(table(figures, 100))
    assert isinstance(console.file, io.StringIO)
    shown = console.file.getvalue()
    assert "3 of 100 links: measured / wanted" in shown
    assert "5 / 10" in shown
    assert "differs" in shown
    assert "- / 50" in shown
    assert table(figures, 3).title == "3 links: measured / wanted"
    assert msgspec.json.decode(msgspec.json.encode(wrong), type=LinkMeasurement) == wrong


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.netns
@pytest.mark.skipif(bool(reason()), reason=reason())
def test_measuring_finds_a_link_that_differs_from_the_plan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measure, "ECHO_SECONDS", 2.0)
    links = [LinkShape(2e6, 8e6, 0.02, 0.02), LinkShape(2e6, 8e6, 0.02), LinkShape(1e9)]
    backend = NetnsBackend(fleets.plan(RUN, links, shaping="queue"), tmp_path)
    try:
        backend.build()
        backend.shape("peer-2", LinkShape(0.5e6, 8e6, 0.05, 0.2))
        good, bad, fast = measure.measure(backend, fleets.WIDE_TOLERANCE)
    finally:
        backend.remove()
    assert good.wrong == ()
    fleets.assert_no_faster_than_planned(good)
    assert all("round trip" in wrong for wrong in fast.wrong)  # a busy machine answers late
    assert good.up == pytest.approx(2e6, rel=fleets.WIDE_TOLERANCE)
    assert good.down == pytest.approx(8e6, rel=fleets.WIDE_TOLERANCE)
    assert fast.unverified == ("up 1000 Mbit/s",)
    differences = ["instead of 2 Mbit/s up", "instead of 40.0 ms", "packets up", "packets down"]
    assert all(text in wrong for text, wrong in zip(differences, bad.wrong, strict=True))
