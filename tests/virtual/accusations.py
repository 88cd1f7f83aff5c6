"""The events by which a peer blames another."""

from p2pfl_torrent.core import user_events as events

ACCUSATIONS = (
    events.PeerDropped,
    events.AverageRejected,
    events.BlockRefused,
    events.UpdateRefused,
)
