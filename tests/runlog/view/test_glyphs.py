"""Bars, shades and sparklines."""

import pytest

from p2pfl_torrent.core.peer_statistics import UpdateProgress
from p2pfl_torrent.runlog.view.drawing import ASCII, UNICODE
from tests.runlog.view.swarms import IDS


@pytest.mark.parametrize(
    ("chunks", "available", "width", "expected"),
    [
        ("####", (1, 1, 1, 1), 4, "████"),
        ("....", (0, 0, 0, 0), 4, "····"),
        (".+.#", (0, 1, 1, 1), 4, "█▒░·"),
        ("########", (1,) * 8, 4, "████"),
        ("#.", (1, 0), 6, "███···"),
        ("##--", (1, 1, 1, 1), 4, "████"),
        ("#######.", (1,) * 8, 1, "░"),
    ],
)
def test_chunk_maps(chunks: str, available: tuple[int, ...], width: int, expected: str) -> None:
    update = UpdateProgress(IDS[0], 1, chunks, available, 0, 1)
    assert UNICODE.chunk_bar([update], width) == expected


def test_a_map_is_full_only_if_every_chunk_is_complete() -> None:
    update = UpdateProgress(IDS[0], 1, "#" * 99 + ".", (1,) * 100, 0, 1)
    assert "█" * 12 != UNICODE.chunk_bar([update], 12)
    assert UNICODE.chunk_bar([], 3) == "···"


@pytest.mark.parametrize(
    ("done", "total", "expected"),
    [(0, 10, "----"), (5, 10, "==--"), (10, 10, "===="), (99, 100, "===-"), (3, 0, "----"),
     (20, 10, "====")],
)  # fmt: skip
def test_bars(done: int, total: int, expected: str) -> None:
    assert ASCII.bar(done, total, 4) == expected


def test_the_first_shade_is_only_for_nothing_and_the_last_only_for_everything() -> None:
    shares = (0.0, 0.01, 0.34, 0.67, 0.99, 1.0)
    assert "".join(map(UNICODE.shade, shares)) == "·░▒▓▓█"
