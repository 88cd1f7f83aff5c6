"""Chunks with layers are merged in several threads, with the same result as in one."""

from dataclasses import replace
from functools import partial
from threading import Event, current_thread

import numpy as np
import pytest

from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.layered_files import LayeredFiles
from p2pfl_torrent.core.model.server_optimizers import first_state, state_spec
from p2pfl_torrent.core.model.slice_files import base_slices
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.peer.member.peer_storage import map_in_threads

SPEC = ModelSpec(tuple(TensorSpec(name, "F32", (60, 100)) for name in ("trained", "mask")))
LAYOUT = replace(
    cut_model(SPEC, num_chunks=12, block_size=1024), compression=Compression("progressive")
)


def test_threads_run_only_a_few_chunks_ahead_of_the_reader():
    begun = []

    for taken in map_in_threads(lambda item: begun.append(item) or item, range(20), 3):
        assert max(begun) <= taken + 3

    assert sorted(begun) == list(range(20))


def test_results_are_in_order_although_a_later_one_is_ready_first():
    has_third_begun = Event()  # only the thread that has finished the second is free

    def work(item):
        if item == 0:
            has_third_begun.wait()
        if item == 2:
            has_third_begun.set()
        return item

    assert list(map_in_threads(work, range(5), 2)) == list(range(5))


def test_an_error_is_raised_in_its_place_and_leaves_no_thread():
    threads = set()
    results = map_in_threads(lambda item: threads.add(current_thread()) or 1 / item, [1, 0, 2], 2)

    assert next(results) == 1
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert not any(thread.is_alive() for thread in threads)


def test_a_reader_that_stops_leaves_no_thread_and_no_further_work():
    threads = {}

    for _ in map_in_threads(lambda item: threads.update({item: current_thread()}), range(20), 3):
        break

    assert max(threads) <= 3
    assert not any(thread.is_alive() for thread in threads.values())


@pytest.mark.parametrize("aggregator", ["fedavg", "nesterov"])
def test_threads_merge_the_same_bits_and_refuse_the_same_chunks(aggregator):
    rule, rng = make_aggregator(aggregator), np.random.default_rng(0)
    mask = np.triu(np.full((60, 100), -np.inf, np.float32))
    weights = {"trained": rng.standard_normal((60, 100), np.float32), "mask": mask}
    start = first_state(state_spec(LAYOUT, rule.optimizer), weights)
    files = {}
    for owner in range(3):
        update = weights | {"trained": rng.standard_normal((60, 100), np.float32)}
        for chunk in range(12):
            slices, bases = LAYOUT.slices(update, chunk), base_slices(LAYOUT, chunk, start)
            layers = LayeredFiles(LAYOUT, chunk).encode_layers(slices, bases, 7)
            files[owner, chunk] = b"".join(layers)
    files[1, 4] = files[1, 4][:-1]
    sources = [(str(owner), owner, 1.0 + owner) for owner in range(3)]
    plan = AggregationPlan(LAYOUT, dict.fromkeys(range(12), sources), rule)

    def merged(map_chunks):
        written = []
        result = plan.merge(
            lambda update, chunk: files[update, chunk],
            start,
            lambda part, rows: written.append((part, rows.tobytes())),
            lambda _: start,
            map_chunks,
        )
        return written, [(each.owner, each.chunk) for each in result.refused]

    written, refused = merged(partial(map_in_threads, threads=4))

    assert refused == [("1", 4)]
    assert (written, refused) == merged(None)
