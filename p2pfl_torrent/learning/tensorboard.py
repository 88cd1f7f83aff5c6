"""Writes learning curves for TensorBoard from a peer's events."""

from collections.abc import Iterator
from pathlib import Path

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import PeerEvent, RoundFinished
from p2pfl_torrent.extras import install_command


class TensorBoardError(P2PFLError):
    """The curves cannot be written. The message says what to do."""


class TensorBoardWriter:
    """Writes a point of each curve for every round that a peer finishes.

    Raises:
        TensorBoardError: tensorboard is not installed, or the directory cannot be written.
    """

    def __init__(self, directory: Path) -> None:
        try:
            from torch.utils.tensorboard import SummaryWriter
        except ImportError as error:
            raise TensorBoardError(
                "metrics.tensorboard_dir needs tensorboard: install it with "
                f"`{install_command('tensorboard')}`."
            ) from error
        try:
            self._writer = SummaryWriter(str(directory))
        except OSError as error:
            raise TensorBoardError(
                f"metrics.tensorboard_dir {directory} cannot be written: {error.strerror}."
            ) from error

    def handle_event(self, event: PeerEvent) -> None:
        """Write the points of a finished round; other events are ignored."""
        if isinstance(event, RoundFinished):
            for tag, value in curve_points(event.report):
                self._writer.add_scalar(tag, value, event.report.round)
            self._writer.flush()  # the next flush could be a long round later

    def close(self) -> None:
        """Write buffered points and close the file."""
        self._writer.close()


def curve_points(report: RoundReport) -> Iterator[tuple[str, float]]:
    """Yield the tag and value of each point that a round adds."""
    for model, when in (("own", "before"), ("merged", "after")):
        for what, value in report.scores(when).items():
            yield f"{what}/{model}", value
    for name, value in report.shared_metrics.items():
        yield f"shared/{name}", value
    if not report.solo:
        yield "round/completeness", report.completeness
        yield "round/exchange_seconds", report.exchange_seconds
        yield "round/received_bytes", report.bytes_payload
        yield "round/sent_bytes", report.bytes_uploaded
    for name, value in report.metrics.items():
        yield f"training/{name}", value
