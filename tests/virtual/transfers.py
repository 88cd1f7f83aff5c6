"""Records when weights are on their way between peers, without asking any peer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.transfer.messages import Piece
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.protocols import piece_protocol, state_protocol
from p2pfl_torrent.protocols.chunk_protocol import ChunkChannel
from testnet.virtual.links import Lane
from tests.virtual.timeline import PROCESS
from tests.virtual.world import timeline

DOWNLOADS = (piece_protocol.PROTOCOL_ID, state_protocol.PROTOCOL_ID)
LEAST_WEIGHTS = 256  # bytes; the messages of a download are shorter


class Transfers:
    """Taps the streams of this process for good. Only weights that have arrived count.

    Args:
        ids: the peer at each IP address.
    """

    def __init__(self, ids: Mapping[str, str]) -> None:
        self._spans: list[tuple[float, float]] = []
        self._busy: dict[int, list[tuple[float, float]]] = defaultdict(list)
        self._tap_lanes()
        self._tap_pieces(ids)
        self._tap_downloads()

    def pauses(self, start: float, end: float, lanes: Iterable[Lane] = ()) -> list[float]:
        """Return the seconds of each stretch between two times in which no weights have moved.

        Args:
            lanes: the time in which these have carried any bytes is no pause either.
        """
        pauses = []
        busy = (span for lane in lanes for span in self._busy[id(lane)])
        for sent_at, arrived_at in sorted([*self._spans, *busy, (end, end)]):
            if start < sent_at <= end:
                pauses.append(sent_at - start)
            start = max(start, arrived_at)
        return pauses

    def _tap_lanes(self) -> None:
        occupy = Lane.occupy

        def tapped_occupy(lane, now, size):
            free_at = occupy(lane, now, size)
            self._busy[id(lane)].append((timeline.now, timeline.now + free_at - now))
            return free_at

        Lane.occupy = tapped_occupy

    def _tap_pieces(self, ids: Mapping[str, str]) -> None:
        sent_at = {}
        send_batch = ChunkChannel.send_batch
        receive = ChunkChannel.receive

        async def tapped_send_batch(channel, messages, max_joined):
            for message in messages:
                if isinstance(message, Piece):
                    sent_at[ids[PROCESS.get().ip], channel.remote, message.number] = timeline.now
            return await send_batch(channel, messages, max_joined)

        async def tapped_receive(channel):
            message, size = await receive(channel)
            if isinstance(message, Piece):
                began_at = sent_at[channel.remote, ids[PROCESS.get().ip], message.number]
                self._spans.append((began_at, timeline.now))
            return message, size

        ChunkChannel.send_batch = tapped_send_batch
        ChunkChannel.receive = tapped_receive

    def _tap_downloads(self) -> None:
        read_exactly = Stream.read_exactly

        async def tapped_read_exactly(stream, count, timeout=None):
            began_at = timeline.now
            data = await read_exactly(stream, count, timeout)
            if stream.protocol in DOWNLOADS and count >= LEAST_WEIGHTS:
                self._spans.append((began_at, timeline.now))
            return data

        Stream.read_exactly = tapped_read_exactly


def plant_idle_wait(seconds: float) -> None:
    """Make every peer keep each round open for some seconds after it could have closed it."""
    close_round = ExchangeMachine._close_round
    due_at = {}

    def close_late(machine, closed_by, now):
        is_due = now >= due_at.setdefault((machine.local, machine.round), now + seconds)
        is_missed = machine.state.phase == "missed"
        return close_round(machine, closed_by, now) if is_due or is_missed else []

    ExchangeMachine._close_round = close_late
