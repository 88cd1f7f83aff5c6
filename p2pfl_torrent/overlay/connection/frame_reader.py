"""Splits the decrypted bytes of a connection into frames with yamux's header."""

from abc import ABC, abstractmethod

from p2pfl_torrent.overlay.connection.noise import Sink
from p2pfl_torrent.overlay.connection.send_queue import HEADER


class FrameReader(ABC):
    """The :class:`Sink` of a session. It passes each frame's body on without a copy."""

    def __init__(self) -> None:
        self._header = bytearray()  # the part of the next header that has been received
        self._body_left = 0  # bytes
        self._body: Sink | None = None  # receives them; None drops them

    def get_buffer(self) -> memoryview:
        if self._body is None:
            return memoryview(b"")
        return self._body.get_buffer()[: self._body_left]

    def buffer_updated(self, count: int) -> None:
        assert self._body is not None  # ``get_buffer`` returned no memory otherwise
        self._body_left -= count
        self._body.buffer_updated(count)
        self._on_body_received()

    def data_received(self, data: memoryview) -> None:
        if not data:
            self._on_empty_message()
        while data:
            if self._body_left:
                count = min(self._body_left, len(data))
                self._body_left -= count
                if self._body is not None:
                    self._body.data_received(data[:count])
                self._on_body_received()
            else:
                count = min(HEADER.size - len(self._header), len(data))
                self._header += data[:count]
                if len(self._header) == HEADER.size:
                    fields = HEADER.unpack(self._header)
                    self._header.clear()
                    self._on_header(*fields)
            data = data[count:]

    @abstractmethod
    def _on_header(
        self, version: int, frame_type: int, flags: int, stream_id: int, length: int
    ) -> None:
        """Handle a complete header. If a body follows, set ``_body`` and ``_body_left``."""

    @abstractmethod
    def _on_body_received(self) -> None:
        """Handle a part of a body, which was the last one if ``_body_left`` is 0."""

    @abstractmethod
    def _on_empty_message(self) -> None:
        """Handle a Noise message without bytes."""
