"""Records when weights are on their way between peers, without asking any peer."""

from collections import defaultdict
from collections.abc import Callable, Iterable

from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.transfer.messages import Piece
from p2pfl_torrent.overlay.reach.relay_server import RelayServer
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
        peer_at: returns the peer at an IP address.

    Attributes:
        circuits: how many the peers have requested from relays.
    """

    def __init__(self, peer_at: Callable[[str], str]) -> None:
        self._spans: list[tuple[float, float]] = []
        self._busy: dict[int, list[tuple[float, float]]] = defaultdict(list)
        self._tap_lanes()
        self._tap_pieces(peer_at)
        self._tap_downloads()
        self.circuits = 0
        self._tap_relays()

    def has_moved_since(self, time: float) -> bool:
        """Whether any weights have arrived since a time."""
        return bool(self._spans) and self._spans[-1][1] >= time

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

    def _tap_relays(self) -> None:
        connect = RelayServer._connect

        async def tapped_connect(*arguments):
            self.circuits += 1
            return await connect(*arguments)

        RelayServer._connect = tapped_connect

    def _tap_lanes(self) -> None:
        occupy = Lane.occupy

        def tapped_occupy(lane, now, size):
            free_at = occupy(lane, now, size)
            self._busy[id(lane)].append((timeline.now, timeline.now + free_at - now))
            return free_at

        Lane.occupy = tapped_occupy

    def _tap_pieces(self, peer_at: Callable[[str], str]) -> None:
        sent_at = {}
        send_batch = ChunkChannel.send_batch
        receive = ChunkChannel.receive

        async def tapped_send_batch(channel, messages, max_joined):
            for message in messages:
                if isinstance(message, Piece):
                    sent_at[peer_at(PROCESS.get().ip), channel.remote, message.number] = (
                        timeline.now
                    )
            return await send_batch(channel, messages, max_joined)

        async def tapped_receive(channel):
            message, size = await receive(channel)
            if isinstance(message, Piece):
                key = channel.remote, peer_at(PROCESS.get().ip), message.number
                began_at = sent_at.get(key, timeline.now)  # a new key is known after joining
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
