"""How long exact values may take, and when a link counts as slow. The other rules build on it."""

from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.model.chunking import Layout

MIN_SPARE_SECONDS = 1.0  # a shorter time may be all latency
SPARE_SHARE = 0.05  # of the training time; with the way back, an exchange gets a tenth
CODINGS = 1.5  # each way: layers cost an update's coding at its owner, its leads and its checkers
FAR_SLOWER = 1.5  # times the seconds that the median member needs
EXACT_SHARE = 0.25  # of the time until the deadline; checking and spreading take as long again each
SPREAD_SHARE = 2 * EXACT_SHARE  # of that time, in which exact values should reach every member


def spare_seconds(training_seconds: float) -> float:
    """Return for how long updates may be sent without making a round noticeably longer."""
    return max(MIN_SPARE_SECONDS, SPARE_SHARE * training_seconds)


def exact_seconds(seen: Observations, training_seconds: float) -> float:
    """Return how long exact values may take one way, for layers not to be worth their coding."""
    return spare_seconds(training_seconds) + CODINGS * seen.coding_seconds


def was_quick(seen: Observations, training_seconds: float, exchange_seconds: float) -> bool:
    """Whether an exact exchange was so short that layers would not have paid."""
    return exchange_seconds <= 2 * exact_seconds(seen, training_seconds)


def exact_bytes(layout: Layout) -> int:
    """Return the bytes to which the shares of layers refer: four for each value."""
    return 4 * max(1, sum(tensor.size for tensor in layout.spec.tensors))


LATENCY = 0.5  # seconds for manifests and announcements, which do not grow with the depth
