"""Lists all bytes of the peers' connections by their purpose."""

from __future__ import annotations

from p2pfl_torrent.core.peer_statistics import BytesByPurpose
from p2pfl_torrent.runlog.page.plotting import format_bytes
from p2pfl_torrent.runlog.page.run_summary import RunSummary

TITLE = "Traffic by purpose"
HEADS = ("purpose", "sent", "share", "most by one peer", "received")
CAPTION = (
    "The sum of these logs, from joining to leaving, without TCP and IP headers. The rest is "
    "encryption, handshakes, probes of the uplink, sums, and data relayed for other members."
)
_LABELS = {
    "weights": "weights",
    "announcements": "manifests and announcements",
    "membership": "membership",
    "record": "record",
    "gossip": "gossip",
    "other": "the rest",
    "total": "total",
}


def traffic_rows(run: RunSummary) -> list[tuple[str, ...]]:
    """Return a row for each purpose and for the total; none if the logs have no such counts."""
    last_samples = [samples[-1] for peer in run.peers.values() if (samples := list(peer.samples))]
    sent = sum((sample.traffic_up for sample in last_samples), BytesByPurpose())
    received = sum((sample.traffic_down for sample in last_samples), BytesByPurpose())
    if not sent.total:
        return []
    return [
        (
            label,
            format_bytes(getattr(sent, purpose)),
            f"{getattr(sent, purpose) / sent.total:.1%}",
            format_bytes(max(getattr(sample.traffic_up, purpose) for sample in last_samples)),
            format_bytes(getattr(received, purpose)),
        )
        for purpose, label in _LABELS.items()
    ]
