"""Packs and unpacks zstd frames (RFC 8878) of a known size.

Each Python brings its own libzstd, and their frames of the same content differ. So ``pack`` is only
for files that one peer makes, and ``pack_canonically`` for those that several must make alike.

Some builds of Python lack ``compression.zstd``, so it is imported only if a swarm uses it. The
configuration reports if it is missing.
"""

import re
import struct

from p2pfl_torrent.core.errors import RemoteProtocolError

HOW_TO_GET = "use a Python that was built with libzstd, such as that of `uv python install`"

_MAGIC = bytes.fromhex("28b52ffd")
_MAX_BLOCK = 128 << 10  # bytes of content
_CANONICAL_HEADER = _MAGIC + bytes.fromhex("c038")  # a size of 8 bytes follows; a window of 128 KiB
_RAW_BLOCK = 0 << 1  # bits of a block's header
_RLE_BLOCK = 1 << 1
_LAST_BLOCK = 1
# A run costs 4 bytes, and 3 for the block after it. The search is faster for a literal beginning.
_ZEROS = re.compile(b"(" + bytes(8) + b"\0*)")


def is_available() -> bool:
    """Whether this Python has ``compression.zstd``."""
    try:
        from compression import zstd  # noqa: F401 - find_spec also finds it without its C module
    except ImportError:
        return False
    return True


def largest_frame(size: int) -> int:
    """Return the maximum size of a frame with ``size`` bytes of content: zstd's bound plus 64."""
    return size + (size >> 8) + 128


def pack(content: bytes, level: int) -> bytes:
    """Return a frame that declares its size. Another Python may return other bytes."""
    from compression import zstd

    return zstd.compress(content, level)


def pack_canonically(content: bytes) -> bytes:
    """Return a frame that has the same bytes at every peer. It shortens only runs of zeros.

    docs/specs/compression.md defines it.
    """
    frame = bytearray(_CANONICAL_HEADER + struct.pack("<Q", len(content)))
    for place, part in enumerate(_ZEROS.split(content)):
        is_run = place % 2 == 1
        for begin in range(0, len(part), _MAX_BLOCK):
            block = part[begin : begin + _MAX_BLOCK]
            frame += _block_header(_RLE_BLOCK if is_run else _RAW_BLOCK, len(block))
            frame += b"\0" if is_run else block
    frame += _block_header(_RAW_BLOCK | _LAST_BLOCK, 0)
    return bytes(frame)


def _block_header(flags: int, size: int) -> bytes:
    return (size << 3 | flags).to_bytes(3, "little")


def unpack(frame: bytes | memoryview, size: int) -> memoryview:
    """Return the content of a frame, read-only. That takes at most about twice ``size`` bytes.

    Raises:
        RemoteProtocolError: the frame is damaged or incomplete, its content does not have exactly
            ``size`` bytes, or more data follow it.
    """
    from compression import zstd

    if frame[: len(_MAGIC)] != _MAGIC:  # only some builds read the formats from before the RFC
        raise _damaged("it begins with other bytes")
    try:
        declared: int | None = zstd.get_frame_info(frame).decompressed_size
        if declared != size:
            found = "an unknown number of" if declared is None else declared
            raise RemoteProtocolError(f"a zstd frame of {found} bytes in place of {size}")
        return _unpack_in_steps(frame, size)
    except zstd.ZstdError as error:
        raise _damaged(str(error)) from error


def _unpack_in_steps(frame: bytes | memoryview, size: int) -> memoryview:
    """Unpack into one buffer. A single call of the module would hold the content twice."""
    from compression import zstd

    # libzstd allocates no larger window than the declared size. It applies a lower limit only to
    # frames that it cannot unpack in one pass, so peers could disagree on which are valid.
    window_log = zstd.DecompressionParameter.window_log_max
    _, largest_window_log = window_log.bounds()
    unpacker = zstd.ZstdDecompressor(options={window_log: largest_window_log})
    content = memoryview(bytearray(size))
    unfilled = content
    unread = memoryview(frame)
    while not unpacker.eof:
        if unpacker.needs_input and not unread:
            raise _damaged("it is cut short")
        step = _MAX_BLOCK if unpacker.needs_input else 0
        part = unpacker.decompress(unread[:step], max_length=_MAX_BLOCK)
        unread = unread[step:]
        if len(part) > len(unfilled):
            raise _damaged("it has more content than it declares")
        unfilled[: len(part)] = part
        unfilled = unfilled[len(part) :]
    if unfilled:
        raise _damaged("it has less content than it declares")
    if unread or unpacker.unused_data:
        raise _damaged("more bytes follow it")
    return content.toreadonly()


def _damaged(reason: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"a damaged zstd frame ({reason})")
