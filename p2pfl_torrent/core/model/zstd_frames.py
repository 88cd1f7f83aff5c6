"""Packs and unpacks zstd frames (RFC 8878) of a known size.

The package `zstandard` is optional, and imported only if a swarm uses it. The configuration reports
if it is missing.
"""

from p2pfl_torrent.core.errors import RemoteProtocolError

HOW_TO_GET = "use a Python that was built with libzstd, such as that of `uv python install`"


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
    """Return a frame that declares its size. The same library version gives the same bytes."""
    import zstandard

    return zstandard.ZstdCompressor(level=level, write_content_size=True).compress(content)


def unpack(frame: bytes | memoryview, size: int) -> bytes:
    """Return the content of a frame. Allocates no more than ``size`` bytes, whatever it declares.

    Raises:
        RemoteProtocolError: the frame is damaged or incomplete, its content does not have exactly
            ``size`` bytes, or more data follow it.
    """
    import zstandard

    try:
        declared = zstandard.get_frame_parameters(frame).content_size
        if declared != size:
            raise RemoteProtocolError(f"a zstd frame of {declared} bytes in place of {size}")
        # A single call into a buffer of the declared size needs no window and cannot exceed it.
        content = zstandard.ZstdDecompressor().decompress(
            frame, max_output_size=size, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise RemoteProtocolError(f"a damaged zstd frame ({error})") from error
    if len(content) != size:
        raise RemoteProtocolError(f"a zstd frame with {len(content)} bytes in place of {size}")
    return content
