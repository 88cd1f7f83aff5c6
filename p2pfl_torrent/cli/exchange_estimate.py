"""Estimates how long a round's exchange takes, to check ``bittorrent.timeout``.

Used by the commands ``topology`` and ``doctor``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.adaptation.exchange_time import (
    SENT_COPIES,
    exchange_seconds,
    least_timeout,
    round_seconds,
)
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.chunk_files import files_of
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.runlog import RunLogError, read_events, read_samples
from p2pfl_torrent.statistics import ManifestSeen
from p2pfl_torrent.wording import duration, size

ROW_LENGTH = 1024  # values per row of the assumed tensor; chunks consist of whole rows
EXAMPLE_MEGABYTES = 10.0  # of the model by which the sizes of updates and averages are compared
MIN_SAMPLE_INTERVAL = 0.5  # seconds between two samples; a rate from closer ones is too imprecise


@dataclass(frozen=True, slots=True)
class ExchangeEstimate:
    """How long one link takes to receive a round's updates.

    Attributes:
        updates: number of updates received; a fraction if only some chunks are.
        update_bytes: size of an update as it is sent, compressed.
        rate: speed of the link, in bytes per second.
        seconds: time for all of them.
        timeout: the configured ``bittorrent.timeout``.
        least_timeout: the shortest sensible ``bittorrent.timeout``.
        is_deadline: whether that key is set. If not, a round waits for its transfers.
    """

    updates: float
    update_bytes: float
    rate: float
    seconds: float
    timeout: float
    least_timeout: float
    is_deadline: bool = True

    @property
    def is_timeout_sufficient(self) -> bool:
        """Whether the configured time-out leaves enough time for all updates."""
        return self.timeout >= self.least_timeout or not self.is_deadline

    def __str__(self) -> str:
        verdict = (
            "is enough"
            if self.is_timeout_sufficient
            else f"should be {self.least_timeout:g} or more"
        )
        verdict = f"is {self.timeout:g} and {verdict}"
        if not self.is_deadline:
            verdict = f"is not set; if you set it, it should be {self.least_timeout:g} or more"
        megabits = float(f"{8 * self.rate / 1e6:.3g}")  # rounded; ".3g" alone prints 1000 as 1e+03
        return (
            f"A round's updates ({round(self.updates, 2):g} times {size(self.update_bytes)}) take "
            f"{duration(self.seconds)} on a link of {megabits:g} Mbit/s: "
            f"the deadline {verdict}."
        )


def estimate_exchange(
    config: PeerConfig,
    neighbours: Mapping[int, Sequence[int]],
    model_megabytes: float | None,
    link_megabits: float | None,
) -> ExchangeEstimate | None:
    """Estimate a round's exchange on the slowest link.

    A missing size or rate is read from the logs in this peer's run directory. Returns None if
    neither is given and the logs do not have both.

    Args:
        neighbours: each peer's neighbours in the overlay.
        model_megabytes: size of the model's weights before compression, in MB.
        link_megabits: speed of the link, in Mbit/s.

    Raises:
        ConfigError: only one of the two is given, and the logs do not have the other.
    """
    run_dir = Path(config.storage.run_dir) if config.storage.run_dir else None
    update = update_bytes(config, model_megabytes) if model_megabytes else _logged_update(run_dir)
    example = example_layout(config, EXAMPLE_MEGABYTES)
    if not model_megabytes and example.num_files > len(example.chunks):
        update = 0  # the logs have the size of all that was offered
    rate = link_megabits * 1e6 / 8 if link_megabits else _logged_rate(run_dir)
    if not (update and rate):
        if model_megabytes or link_megabits:
            missing = (
                "--rate, the link's Mbit/s" if model_megabytes else "--model-size, the weights' MB"
            )
            raise ConfigError(f"This is not enough to check the deadline: give {missing}, too.")
        return None
    updates = updates_received(config, neighbours)
    seconds = exchange_seconds(update, updates, rate)
    needed = seconds
    if MODES[config.federate.mode].has_committees:
        one_way = max(update / rate, seconds / 2)
        needed = round_seconds(one_way, one_way, config.federate.collect_share)
    elif MODES[config.federate.mode].relays_later_rounds:
        # The others begin a round while the slow peer still receives the last one's updates.
        lag = seconds - update / rate
        needed = lag + min(SENT_COPIES, updates) * update / rate
    timeout = config.bittorrent.timeout
    return ExchangeEstimate(
        updates,
        update,
        rate,
        seconds,
        timeout,
        least_timeout(needed),
        config.deadline is not None,
    )


def updates_received(config: PeerConfig, neighbours: Mapping[int, Sequence[int]]) -> float:
    """Return how many updates the peer with the most neighbours receives in a round."""
    route = MODES[config.federate.mode]
    updates = route.updates_per_round(
        max(map(len, neighbours.values()), default=0),
        len(neighbours),
        config.federate.fragment_share,
    )
    layout = example_layout(config, EXAMPLE_MEGABYTES) if route.has_committees else None
    if layout is None or layout.compression.is_exact or _file_bytes(layout) == layout.spec.nbytes:
        return updates
    # Half of them are averages, which may have another codec. The other half goes to the leads, and
    # again to the checkers, as sums cannot check a rounded average.
    return updates / 2 * (2 + _file_bytes(layout.averages) / _file_bytes(layout))


def update_bytes(config: PeerConfig, megabytes: float) -> float:
    """Return the size of an update of float32 weights after the configured compression."""
    layout = example_layout(config, megabytes)
    return megabytes * 1e6 if layout.compression.is_plain else _file_bytes(layout)


def example_layout(config: PeerConfig, megabytes: float) -> Layout:
    """Return the layout of a model with one matrix of float32 weights."""
    rows = max(1, round(megabytes * 1e6 / 4 / ROW_LENGTH))
    return plan_layout(config, ModelSpec((TensorSpec("weights", "F32", (rows, ROW_LENGTH)),)))


def _file_bytes(layout: Layout) -> float:
    return sum(files_of(layout, chunk.index).usual_bytes() for chunk in layout.chunks)


def _logged_update(run_dir: Path | None) -> float:
    """Return the size of the first update in the logs; 0 if there is none."""
    if run_dir is None:
        return 0
    try:
        for logged in read_events(run_dir, lambda error: None):
            if isinstance(logged.event, ManifestSeen):
                return logged.event.payload_bytes
    except RunLogError:
        pass  # `doctor` checks the run directory itself
    return 0


def _logged_rate(run_dir: Path | None) -> float:
    """Return the highest download rate in the logs, in bytes per second; 0 if there is none."""
    if run_dir is None:
        return 0.0
    try:
        samples = list(read_samples(run_dir, lambda error: None))
    except RunLogError:
        return 0.0
    return max(
        (
            (after.bytes_down - before.bytes_down) / (after.t - before.t)
            for before, after in pairwise(samples)
            if after.t - before.t >= MIN_SAMPLE_INTERVAL
        ),
        default=0.0,
    )
