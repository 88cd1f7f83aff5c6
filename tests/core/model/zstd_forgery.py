"""Frames of zstd whose headers declare what a test chooses."""

from compression import zstd

MAGIC = bytes.fromhex("28b52ffd")


def zeros(count: int, *, declared: int | None, window_log: int = 17) -> bytes:
    """Return a frame of ``count`` zeros that declares some size, or none, and some window."""
    options = {
        zstd.CompressionParameter.content_size_flag: 0,
        zstd.CompressionParameter.window_log: 17,
    }
    blocks = zstd.compress(bytes(count), options=options)[len(MAGIC) + 2 :]
    descriptor = 0 if declared is None else 0xC0
    size = b"" if declared is None else declared.to_bytes(8, "little")
    return MAGIC + bytes([descriptor, (window_log - 10) << 3]) + size + blocks
