"""What keeps the chunks, the memory and the disk of a large model small."""

import pytest
from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import rules_of
from p2pfl_torrent.core.model import chunking
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.peer.joining.swarm_setup import adapt_setup, make_setup
from p2pfl_torrent.store import atomic_files, kept_arrays
from tests.peer.swarms import LAYERS, all_done, config, swarm


@pytest.mark.parametrize("mode", ["reduce", "neighbour", "fragment"])
def test_chunks_of_seven_billion_parameters_have_a_largest_size(mode):
    shapes = [(32000, 4096), *[(4096, 4096), (11008, 4096), (4096,)] * 112]
    spec = ModelSpec(tuple(TensorSpec(f"t{k}", "BF16", shape) for k, shape in enumerate(shapes)))
    config = PeerConfig().with_values(federate__mode=mode, topology__type="full")
    sizes = [chunk.payload_bytes for chunk in plan_layout(config, spec).chunks]
    assert max(sizes) <= chunking.MAX_CHUNK_BYTES


def test_swarms_of_earlier_versions_keep_their_chunks(monkeypatch):
    monkeypatch.setattr(chunking, "MAX_CHUNK_BYTES", 16 << 10)
    spec = ModelSpec((TensorSpec("w", "F32", (1024, 256)),))
    assert len(plan_layout(PeerConfig().with_values(federate__mode="swarm"), spec).chunks) == 20
    config = PeerConfig().with_values(federate__mode="reduce", topology__type="full")
    new = make_setup(config, spec, None, {})
    for has_limit in (False, True):
        old = make_setup(config, spec, None, {}, RunRules(has_chunk_limit=has_limit, is_even=False))
        assert (len(old.layout.chunks) == 20) is not has_limit
        assert adapt_setup(config, new, old.terms).layout == old.layout != new.layout
        assert adapt_setup(config, old, new.terms).layout == new.layout


def small_setup(keys, **options):
    config = combine_sources({"federate.mode": "auto", "federate.client_num": 26}, keys)
    return make_setup(
        config, ModelSpec((TensorSpec("w", "F32", (600, 64)),)), None, {}, RunRules(**options)
    )


@pytest.mark.parametrize(
    ("keys", "chunks"),
    [
        ({}, 13),
        ({"federate.client_num": 9}, 4),
        ({"topology.type": "mesh"}, 4),
        ({"federate.client_num": 6}, 6),
        ({"chunk.num_chunks": 19}, 18),
        ({"chunk.compression": "int8"}, 18),
        ({"chunk.progressive_share": 1}, 18),
    ],
    ids=str,
)
def test_a_small_model_is_cut_by_the_bytes_that_are_sent(keys, chunks):
    new = small_setup(keys)
    old = small_setup(keys, coarse_cut=0)

    assert len(new.layout.chunks) == chunks
    assert (new.terms == old.terms) == (chunks not in (4, 13))
    assert adapt_setup(new.config, new, old.terms).layout == old.layout
    assert plan_layout(PeerConfig.from_mapping(new.config.to_mapping()), new.model) == new.layout


def test_many_members_of_the_mode_swarm_get_one_chunk_unless_they_begin_with_a_deadline():
    spec = ModelSpec((TensorSpec("w", "F32", (150, 64)),))
    keys = {"federate.mode": "swarm", "federate.client_num": 20}
    patient, hurried = (
        make_setup(combine_sources(keys, more), spec, None, {})
        for more in ({}, {"bittorrent.timeout": 10})
    )
    assert (len(patient.layout.chunks), len(hurried.layout.chunks)) == (1, 4)
    assert patient.terms.compression.endswith("+cut 5")
    for ours, theirs in ((patient, hurried), (hurried, patient)):  # the deadline may change
        rules = rules_of(theirs.terms, ours.config, spec, None)
        assert plan_layout(ours.config, spec, None, rules) == theirs.layout


def test_groups_with_layers_have_a_chunk_for_each_section_unless_the_swarm_is_older():
    spec = ModelSpec((TensorSpec("w", "F32", (2048, 1024)),))
    config = PeerConfig.from_mapping({"federate": {"mode": "auto", "client_num": 100}})
    new, old = (
        make_setup(config, spec, None, {}, RunRules(is_even=is_even)) for is_even in (True, False)
    )

    assert (len(new.layout.chunks), len(old.layout.chunks)) == (new.terms.topology.sections, 128)
    assert adapt_setup(config, new, old.terms).layout == old.layout


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [{}, {"storage": {"keep_rounds": 0}}, LAYERS])
async def test_committees_keep_only_the_last_averages_and_two_checkpoints(tmp_path, settings):
    async def check(member, round):
        store, folder = member.swarm_member.stored.store, tmp_path / str(member.number) / "updates"
        on_disk = {path.stem for path in folder.iterdir()}
        earlier = [each for each in store.manifests() if each.round < round]
        kept = {(each.has_averages, each.round) for each in earlier if each.update.hex() in on_disk}
        assert kept == ({(True, round - 1)} if round > 1 else set())
        assert len(member.swarm_member.stored.checkpoints.rounds()) <= 2

    federate = {"mode": "reduce", "total_round_num": 4, **settings.get("federate", {})}
    sections = {**settings, "federate": federate}
    async with swarm(3, before_exchange=check, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    for reports in zip(*(member.reports for member in members), strict=True):
        assert {(report.closed_by, len(report.counted)) for report in reports} == {("complete", 3)}
        assert len({report.model_hash for report in reports}) == 1


@pytest.mark.parametrize("has_state_dir", [False, True])
async def test_checkpoints_wait_for_the_disk_only_with_a_state_dir(
    tmp_path, monkeypatch, has_state_dir
):
    synced = set()
    monkeypatch.setattr(atomic_files, "sync_directory", lambda path: synced.add(path.name))
    async with swarm(
        1, state_dirs=tmp_path if has_state_dir else None, federate={"total_round_num": 1}
    ) as members:
        await all_done(members)
    assert ("checkpoints" in synced) is has_state_dir


async def test_a_large_models_start_weights_are_copied_to_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(kept_arrays, "MAX_COPIED_BYTES", 0)
    model = nn.BatchNorm1d(4)
    peer = AsyncPeer(config(1, [], str(tmp_path / "new"), {}), model)
    assert not peer._runner._search.setup.start.weights["weight"].flags.owndata
    nn.init.zeros_(model.weight)
    async with peer:
        assert model.weight.tolist() == [1.0] * 4
