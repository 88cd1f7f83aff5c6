"""Serves a peer's metrics to Prometheus: its current snapshot and its last round report."""

import math
import threading
from collections.abc import Callable, Iterator
from typing import get_args
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    Metric,
    StateSetMetricFamily,
)

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.lifecycle.lifecycle import PeerPhase
from p2pfl_torrent.core.peer_statistics import BytesByPurpose, PeerStatistics, SiteTable
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.run_length import is_unlimited
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog.history.own_site import OwnSite
from p2pfl_torrent.system.sockets import keep_from_children

PREFIX = "p2pfl_torrent"
PHASES = get_args(PeerPhase)


class MetricsError(P2PFLError):
    """The endpoint cannot be opened. The message says what to do."""


class PrometheusEndpoint:
    """Answers ``GET /metrics`` until it is closed.

    Args:
        port: TCP port; 0 lets the system choose.
        snapshot: returns the peer's statistics, or None if there are none. It is called from the
            endpoint's threads.

    Raises:
        MetricsError: the address cannot be used.
    """

    def __init__(self, host: str, port: int, snapshot: Callable[[], PeerStatistics | None]) -> None:
        self._snapshot = snapshot
        self._site = OwnSite()
        registry = CollectorRegistry()  # one for each peer: a program may run several
        registry.register(self)
        ProcessCollector(registry=registry)  # memory, CPU time, open files
        self._server: WSGIServer
        self._thread: threading.Thread
        try:
            self._server, self._thread = start_http_server(port, host, registry)
        except OSError as error:
            raise MetricsError(
                f"Metrics cannot be served at {host}:{port} ({error.strerror}): choose another "
                "metrics.prometheus_port."
            ) from error
        keep_from_children(self._server.socket)

    @property
    def url(self) -> str:
        """The URL of the metrics."""
        host, port = self._server.server_address[:2]
        return f"http://{host!s}:{port}/metrics"

    def handle_event(self, event: PeerEvent) -> None:
        """Process an event of the peer."""
        self._site.handle_event(event)

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics; prometheus_client calls this for each request."""
        snapshot = self._snapshot()
        if snapshot is not None:
            yield from _snapshot_metrics(snapshot)
        if (report := self._site.last_report) is not None:
            yield from _report_metrics(report)


def _snapshot_metrics(now: PeerStatistics) -> Iterator[Metric]:
    def gauge(name: str, what: str, value: float) -> Metric:
        return GaugeMetricFamily(f"{PREFIX}_{name}", what, value)

    yield gauge("round", "Current round", now.round)
    planned = math.inf if is_unlimited(now.total_rounds) else now.total_rounds
    yield gauge("rounds_planned", "Rounds of the run", planned)
    yield gauge("members", "Live members, this peer included", len(now.members))
    yield gauge("neighbours", "Neighbours with an open edge", len(now.neighbours))
    yield gauge("completeness_ratio", "Share of the announced bytes that arrived", now.completeness)
    phase = {name: name == now.phase for name in PHASES}
    yield StateSetMetricFamily(f"{PREFIX}_phase", "What the peer is doing", phase)
    for name, what, payload, control in (
        ("received", "Bytes received on chunk streams", now.bytes_down, now.bytes_control_down),
        ("sent", "Bytes sent on chunk streams", now.bytes_up, now.bytes_control_up),
    ):
        family = CounterMetricFamily(f"{PREFIX}_{name}_bytes", what, labels=["kind"])
        family.add_metric(["payload"], payload)
        family.add_metric(["control"], control)
        yield family
    for name, what, value in (
        ("duplicate_bytes", "Payload received more than once", now.bytes_duplicate),
        ("relayed_received_bytes", "Bytes received through relays", now.bytes_relayed_down),
        ("relayed_sent_bytes", "Bytes sent through relays", now.bytes_relayed_up),
        ("requests", "Blocks requested", now.requests_sent),
        ("blocks_refused", "Blocks that did not match their owner's hash", now.blocks_refused),
    ):
        yield CounterMetricFamily(f"{PREFIX}_{name}", what, value)
    yield from _traffic_metrics("received", now.traffic_down)
    yield from _traffic_metrics("sent", now.traffic_up)
    yield from _site_metrics(now.sites)


def _site_metrics(table: SiteTable) -> Iterator[Metric]:
    """Yield the sites' states. Their scores stay out: they were shown only to the members."""
    states = GaugeMetricFamily(
        f"{PREFIX}_site_state", "1 for each site's current state", labels=["site", "state"]
    )
    awaited = GaugeMetricFamily(
        f"{PREFIX}_site_awaited", "Whether a site holds up the round", labels=["site"]
    )
    for row in table.rows:
        states.add_metric([row.name or row.peer, row.state or "unknown"], 1)
        awaited.add_metric([row.name or row.peer], row.is_awaited)
    yield from (family for family in (states, awaited) if family.samples)


def _traffic_metrics(verb: str, traffic: BytesByPurpose) -> Iterator[Metric]:
    yield CounterMetricFamily(f"{PREFIX}_socket_{verb}_bytes", f"All bytes {verb}", traffic.total)
    family = CounterMetricFamily(
        f"{PREFIX}_message_{verb}_bytes", f"Bytes of messages {verb}", labels=["purpose"]
    )
    # ``other`` is no counter: it includes a message until that is complete, and then falls.
    for purpose in ("weights", "announcements", "membership", "record", "gossip"):
        family.add_metric([purpose], getattr(traffic, purpose))
    yield family


def _report_metrics(report: RoundReport) -> Iterator[Metric]:
    last = f"{PREFIX}_last_round"
    seconds = GaugeMetricFamily(f"{last}_seconds", "Time of its exchange call", labels=["part"])
    seconds.add_metric(["exchange"], report.exchange_seconds)
    seconds.add_metric(["aggregate"], report.aggregate_seconds)
    seconds.add_metric(["download"], report.download_seconds)
    yield seconds
    yield GaugeMetricFamily(
        f"{last}_completeness_ratio", "Share of the updates that arrived", report.arrived or 0.0
    )
    for what in ("accuracy", "loss"):
        family = GaugeMetricFamily(
            f"{last}_{what}", f"{what.title()} by evaluate", labels=["model"]
        )
        for model, when in (("own", "before"), ("merged", "after")):
            value = getattr(report, f"{what}_{when}")
            if value is not None:
                family.add_metric([model], value)
        if family.samples:
            yield family
    scores = GaugeMetricFamily(f"{last}_score", "Scores by evaluate", labels=["name", "model"])
    for model, when in (("own", "before"), ("merged", "after")):
        for name, value in report.scores(when).items():
            scores.add_metric([name, model], value)
    shared = GaugeMetricFamily(f"{last}_shared_metric", "Means of all members", labels=["name"])
    for name, value in report.shared_metrics.items():
        shared.add_metric([name], value)
    yield from (family for family in (scores, shared) if family.samples)
