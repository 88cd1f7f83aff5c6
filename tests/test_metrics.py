"""The Prometheus endpoint, read with Prometheus's own parser."""

import json
import re
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from p2pfl_torrent.core.peer_statistics import BytesByPurpose, PeerStatistics, SiteRow, SiteTable
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import RoundFinished
from p2pfl_torrent.metrics import MetricsError, PrometheusEndpoint
from scripts.event_reference import EXAMPLES
from tests.runlog.test_files import snapshot


def scrape(endpoint: PrometheusEndpoint) -> dict[tuple[str, ...], float]:
    """Fetch all samples; the keys are their name and label values."""
    with urllib.request.urlopen(endpoint.url, timeout=10) as answer:
        text = answer.read().decode()
    return {
        (sample.name.removeprefix("p2pfl_torrent_"), *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if family.name.startswith("p2pfl_torrent_")
    }


@pytest.fixture
def endpoint() -> Iterator[PrometheusEndpoint]:
    with closing(PrometheusEndpoint("127.0.0.1", 0, snapshot)) as endpoint:
        yield endpoint


def test_values_are_current(endpoint: PrometheusEndpoint) -> None:
    found = scrape(endpoint)
    assert found["received_bytes_total", "payload"] == 1000
    assert found["sent_bytes_total", "control"] == 90
    assert (found["members",], found["phase", "exchanging"], found["phase", "training"]) == (
        2,
        1,
        0,
    )
    assert not any(name.startswith("last_round") for name, *_ in found)
    for event in EXAMPLES:
        endpoint.handle_event(event)
    found = scrape(endpoint)
    [report] = [event.report for event in EXAMPLES if isinstance(event, RoundFinished)]
    assert found["last_round_accuracy", "merged"] == report.accuracy_after
    assert found["last_round_seconds", "exchange"] == report.exchange_seconds


def test_traffic_is_served_by_purpose() -> None:
    statistics = replace(snapshot(), traffic_up=BytesByPurpose(total=90, gossip=70, other=20))
    with closing(PrometheusEndpoint("127.0.0.1", 0, lambda: statistics)) as endpoint:
        found = scrape(endpoint)
    assert found["socket_sent_bytes_total",] == 90
    assert found["message_sent_bytes_total", "gossip"] == 70
    assert found["message_received_bytes_total", "gossip"] == 0


def test_a_peer_without_statistics_returns_an_empty_page() -> None:
    def none() -> PeerStatistics | None:
        return None

    with closing(PrometheusEndpoint("127.0.0.1", 0, none)) as endpoint:
        assert scrape(endpoint) == {}


def test_a_taken_port_is_an_error() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(MetricsError, match=r"choose another metrics\.prometheus_port"):
            PrometheusEndpoint("127.0.0.1", port, snapshot)


def test_the_states_of_sites_are_served_without_their_scores() -> None:
    south = SiteRow(PeerId("s"), "south", "failed", is_awaited=True, scores={"auc": 0.77})
    statistics = replace(snapshot(), sites=SiteTable(rows=(south,)))
    with closing(PrometheusEndpoint("127.0.0.1", 0, lambda: statistics)) as endpoint:
        found = {key: value for key, value in scrape(endpoint).items() if "south" in key}
    assert found == {("site_state", "south", "failed"): 1, ("site_awaited", "south"): 1}


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool, of Prometheus")
def test_the_alerts_of_the_manual_fire_only_on_their_faults(tmp_path):
    page = (Path(__file__).parents[1] / "docs/reference/metrics.md").read_text("utf-8")
    conditions = re.findall(r"^\| `([^`]* [=<>]+ [^`]*)`", page, re.MULTILINE)
    # One sample each minute: the site waits for an hour, and its rounds then take five hours.
    healthy = {
        "up": "1x960",
        "round": "0x59 1x299 2x299 3x300",
        "members": "5x960",
        "site_awaited": "0x960",
        "neighbours": "0x59 4x900",
        "last_round_completeness_ratio": "_x360 1x600",
        "blocks_refused_total": "0x960",
    }
    faulty = {
        "up": "0x960",
        "round": "1x960",
        "members": "4x960",
        "site_awaited": "1x960",
        "neighbours": "0x960",
        "last_round_completeness_ratio": "0.95x960",
        "blocks_refused_total": "0x99 1x860",
    }

    def case(values, minutes, firing):
        names = {name: name if name == "up" else f"p2pfl_torrent_{name}" for name in values}
        checks = [
            {"expr": f"count({each})", "eval_time": f"{minute}m", "exp_samples": firing}
            for each in conditions
            for minute in minutes
        ]
        series = [{"series": names[name], "values": each} for name, each in values.items()]
        return {"interval": "1m", "input_series": series, "promql_expr_test": checks}

    cases = [
        case(healthy, range(1, 960, 20), []),
        case(faulty, [370], [{"labels": "{}", "value": 1}]),
    ]
    (tmp_path / "alerts.json").write_text(json.dumps({"tests": cases}), "utf-8")
    assert len(conditions) == len(faulty)
    subprocess.run(["promtool", "test", "rules", tmp_path / "alerts.json"], check=True)
