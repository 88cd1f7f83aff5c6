"""How often a site passes over its model in a round. The unit is the model's size."""

from collections import Counter
from functools import partial

import pytest
import torch
import trio
from blake3 import blake3
from torch import nn

from p2pfl_torrent.core.model import kernels, slice_files, tensors
from p2pfl_torrent.core.model.codecs.layer_passes import pick_largest, sum_layers
from p2pfl_torrent.core.model.tiles import all_finite
from p2pfl_torrent.core.transfer import downloader, manifest
from tests.peer.sites import REDUCE, Sites, nudge

SITES = 4
SIDE = 256
MODEL_BYTES = 4 * SIDE * SIDE
HASHING_MODULES = {
    "signed": manifest,
    "received": downloader,
    "hashed as a base": slice_files,
    "hashed as a model": tensors,
}


class CountingHasher:
    def __init__(self, counts, name, data=b"", **options):
        self._counts = counts
        self._name = name
        self._hasher = blake3(**options)
        self.digest = self._hasher.digest
        self.update(data)

    def update(self, data):
        self._counts[self._name] += memoryview(data).nbytes
        self._hasher.update(data)


@pytest.fixture
def counts(monkeypatch):
    """The bytes that all sites have passed over, by the kind of pass."""
    counts = Counter()

    def counted(kernel, name, size_of):
        def call(*arguments):
            counts[name] += size_of(*arguments)
            return kernels.NUMPY_CODE[kernel](*arguments)

        return call

    passes = {
        all_finite: ("checked", lambda dtype, values: values.nbytes),
        pick_largest: ("coded as a layer", lambda matrix, buffer: matrix.nbytes),
        sum_layers: ("decoded", lambda layers, sizes, scales: 4 * sum(sizes)),
    }
    monkeypatch.setattr(kernels, "_installed", {k: counted(k, *how) for k, how in passes.items()})
    for name, module in HASHING_MODULES.items():
        monkeypatch.setattr(module, "blake3", partial(CountingHasher, counts, name))
    return counts


async def passes_in_a_round(folder, counts, share, *more_settings):
    """Return the passes of the mean site in round 2: neither the first nor the last."""
    settings = {
        "chunk": {"compression": "progressive", "progressive_share": share},
        "federate": {"total_round_num": 3},
    }
    before = {}
    arrived = Counter()
    all_here = {2: trio.Event(), 3: trio.Event()}

    async def train(site, round):
        await nudge(site, round)
        if round in all_here:
            arrived[round] += 1
            if arrived[round] == SITES:
                before[round] = counts.copy()
                all_here[round].set()
            await all_here[round].wait()

    torch.manual_seed(0)
    sites = Sites(folder, SITES, REDUCE, settings, *more_settings)
    await sites.run(nn.Linear(SIDE, SIDE, bias=False), train)
    passed = before[3] - before[2]
    return {name: round(size / SITES / MODEL_BYTES, 1) for name, size in passed.items()}


async def test_an_exact_round_codes_no_layers_and_hashes_each_file_once(tmp_path, counts):
    assert await passes_in_a_round(tmp_path, counts, share=1) == {
        "checked": 2.0,  # the site's own weights, and the averages
        "signed": 1.3,  # its update, and the quarter that it leads
        "received": 1.5,
        "hashed as a model": 1.0,
    }


async def test_a_round_with_layers_checks_no_value_twice(tmp_path, counts):
    assert await passes_in_a_round(tmp_path, counts, share=0.1) == {
        "checked": 2.5,  # also the start of the half that the site leads or computes again
        "coded as a layer": 10.5,  # seven layers of its update, and of that half
        "decoded": 3.0,
        "signed": 1.2,
        "received": 0.2,
        "hashed as a base": 1.5,
        "hashed as a model": 1.0,
    }


@pytest.mark.thorough
async def test_with_a_deadline_exact_updates_have_layers_to_fall_back_on(tmp_path, counts):
    passes = await passes_in_a_round(tmp_path, counts, 1, {"bittorrent": {"timeout": 100}})

    assert round(passes["coded as a layer"]) == 7
