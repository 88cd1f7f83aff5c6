"""A model of many gigabytes has more chunks and manifests than any fixed limit allows for."""

import tracemalloc
from contextlib import aclosing

import pytest
import torch
import trio

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.model import chunking
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.routes.reduce import duties
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, make_average_manifest
from p2pfl_torrent.store.update_files import UpdateFiles
from tests.peer.swarms import config, identities

pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("ignore:federate.secure_sums hides an update")
@pytest.mark.parametrize("secure_sums", [False, True])
async def test_a_round_completes_with_a_manifest_for_each_chunk(secure_sums, tmp_path, monkeypatch):
    sites = 3 if secure_sums else 2
    chunks = 135 * sites  # of which each site signs 270
    monkeypatch.setattr(chunking, "MAX_CHUNK_BYTES", 96)  # for one row of 64 bytes
    monkeypatch.setattr(duties, "MAX_JOB_BYTES", 1)
    sections = {
        "federate": {"mode": "reduce", "total_round_num": 1, "secure_sums": secure_sums},
        "security": {"admission": "allowlist", "allow": identities(tmp_path, sites)},
    }

    async def run_site(number, bootstrap, task_status):
        model = torch.nn.Linear(16, chunks, bias=False)
        model.weight.data.zero_()
        own = config(sites, bootstrap, str(tmp_path / str(number)), sections)
        peer = AsyncPeer(own, model, on_address=task_status.started)
        async with peer, aclosing(peer.rounds()) as rounds:
            async for _ in rounds:
                model.weight.data += number / 100
                report = await peer.exchange(10)
        assert (report.closed_by, report.unconfirmed) == ("complete", 0)
        assert [owner.chunks for owner in report.owners] == [chunks] * sites
        assert model.weight.data.numpy() == pytest.approx((sites + 1) / 200, rel=1e-3)

    async with trio.open_nursery() as nursery:
        address = await nursery.start(run_site, 1, [])
        for number in range(2, sites + 1):
            await nursery.start(run_site, number, [address])


def test_140_gigabytes_have_layers_and_manifests_that_take_little_memory(tmp_path):
    spec = ModelSpec(tuple(TensorSpec(f"w{k}", "BF16", (12_500, 8_000)) for k in range(700)))
    layout = plan_layout(PeerConfig().with_values(federate__mode="auto"), spec)
    assert layout.num_layers
    assert layout.num_files <= 65_536
    assert max(chunk.payload_bytes for chunk in layout.chunks) < 20e6
    files = UpdateFiles(tmp_path, layout.block_size)

    def add_average(chunk):
        manifest = make_average_manifest(
            {chunk: AveragedChunk(b"layers", (bytes(32),))}, layout=layout, swarm=bytes(32),
            round=1, signer="a", base_hash=bytes(32), sign=lambda data: b"",
        )  # fmt: skip
        files.add(manifest, is_packed=False)
        return manifest

    add_average(0)  # fills the layout's caches
    tracemalloc.start()
    try:
        manifest = add_average(7)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert [entry.size for entry in manifest.entries[6:9]] == [0, 6, 0]
    assert peak < 50_000
