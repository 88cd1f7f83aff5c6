"""An average in layers keeps the rows and columns that only a small site has changed."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange.exchange_events import ChunkTask
from p2pfl_torrent.core.model import line_scales
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_average
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.routes.reduce import jobs
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.core.transfer.manifest import block_hashes


def there_and_back(change, chunks=1):
    """Return a change as members read it from the files of its average, and their bytes."""
    spec = ModelSpec((TensorSpec("w", "F32", change.shape),))
    cut = cut_model(spec, num_chunks=chunks, block_size=1024)
    layout = replace(cut, compression=Compression("progressive")).averages
    start = {"w": np.zeros_like(change)}
    parts = []
    size = 0
    for index in range(len(layout.chunks)):
        file = encode_average(layout, index, layout.slices({"w": change}, index), start, 7)
        assert len(file) <= layout.file_bounds(index)[1]
        parts += decode_chunk_file(layout, index, file, start)
        size += len(file)
    return np.concatenate(parts), size


def kept(change, found):
    return (change * found).sum() / np.square(change).sum()


def table(small_share, factor, shape=(3000, 32)):
    rng = np.random.default_rng(0)
    change = rng.standard_normal(shape, np.float32)
    is_small = rng.random(shape[0]) < small_share
    change[is_small] *= factor
    return change, is_small


@pytest.mark.parametrize("chunks", [1, 7])
@pytest.mark.parametrize("small_share", [0.03, 0.97])
@pytest.mark.parametrize("factor", [0.2, 0.1, 0.03, 0.002])
def test_small_rows_keep_their_change(factor, small_share, chunks):
    change, is_small = table(small_share, factor)

    found, size = there_and_back(change, chunks)

    assert kept(change[is_small], found[is_small]) > 0.9
    assert kept(change[~is_small], found[~is_small]) == pytest.approx(1, abs=0.05)
    assert np.square(found - change).sum() < 0.07 * np.square(change).sum()
    assert size < 1.06 * there_and_back(table(0, 1)[0], chunks)[1]


@pytest.mark.parametrize("shape", [(3000, 32), (300, 8, 3, 3)])
def test_small_columns_keep_their_change(shape):
    rows, is_small = table(0.03, 0.03, shape)
    change = np.ascontiguousarray(rows.swapaxes(0, 1))

    found, _ = there_and_back(change, chunks=2)

    assert kept(change[:, is_small], found[:, is_small]) > 0.9


def test_rows_without_a_change_get_none_and_do_not_hide_small_ones():
    change, is_small = table(0.3, 0.03)
    change[100:] = 0

    found, _ = there_and_back(change)

    assert not found[100:].any()
    assert kept(change[is_small], found[is_small]) > 0.9


@pytest.mark.parametrize("size", [1e-44, 1e-38, 3e38])
def test_the_smallest_and_largest_changes_stay_finite(size):
    change = np.full((16, 16), size, np.float32)
    change[:4] /= 100

    found, _ = there_and_back(change)

    assert np.isfinite(found).all()


def test_the_table_has_the_bytes_of_the_specification():
    shapes = [(3,), (8, 9)]
    matrix = np.ones(shapes[1], np.float32)
    matrix[[1, 6]] = [[1 / 5], [1e-9]]
    changes = [np.ones(3, np.float32), matrix.flatten()]

    scales = line_scales.enlarge_small_lines(changes, shapes)
    data = line_scales.encode_scales(scales, shapes)

    # Only the rows have scales, 1 and 6 of them, with the exponents 2 and 9.
    assert data == bytes.fromhex("000040c0") + bytes([0b10000000, 0b01000010, *[0b01000000] * 3])
    read, rest = line_scales.decode_scales(memoryview(data + b"layers"), shapes)
    line_scales.apply_scales(changes, shapes, read, -1)
    assert rest == b"layers"
    assert (changes[1] == matrix.reshape(-1)).all()
    for end in range(len(line_scales.MARK), len(data)):
        with pytest.raises(RemoteProtocolError, match="cut off"):
            line_scales.decode_scales(memoryview(data[:end]), shapes)


def test_a_table_that_names_no_axis_is_read():
    assert line_scales.decode_scales(memoryview(line_scales.MARK + bytes(1)), [(8, 9)]) == ({}, b"")


def test_a_checker_confirms_a_stored_average_without_scales_but_no_other():
    change, _ = table(0.03, 0.03, (300, 32))
    cut = cut_model(
        ModelSpec((TensorSpec("w", "F32", change.shape),)), num_chunks=1, block_size=1024
    )
    layout = replace(cut, compression=Compression("progressive")).averages
    start = {"w": np.zeros_like(change)}
    combiner = SimpleNamespace(merge=lambda chunk: [change], refused=list)

    def checked(file):
        blocks = block_hashes(file, layout.block_size)
        task = ChunkTask(0, (("a", b"update", 1.0),), None, {b"update": 7}, 7, reviewed=blocks)
        return jobs._average(task, combiner, layout, 1, start).file

    scaled = encode_average(layout, 0, [change], start, 7)
    rules = RunRules(unscaled_rounds=1)
    stored = encode_average(rules.layout_in(1, layout), 0, [change], start, 7, 1)

    assert stored != scaled
    assert encode_average(rules.layout_in(2, layout), 0, [change], start, 7, 2) == scaled
    assert [checked(file) for file in (stored, scaled, b"wrong")] == [stored, scaled, scaled]
