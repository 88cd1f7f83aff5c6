"""Averages go into the checkpoint as they arrive. That changes no result, and hides no error."""

import errno
import os
from collections import Counter

import pytest
import torch
import trio
from msgspec.structs import replace

from p2pfl_torrent import P2PFLError, StorageChanged
from p2pfl_torrent.core.model import chunking
from p2pfl_torrent.core.round import early_merge
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.peer.member import peer_storage
from p2pfl_torrent.peer.member.peer_storage import PeerStorage
from p2pfl_torrent.store.checkpoints import CheckpointWriter
from tests.peer.disks import Disk
from tests.peer.sites import REDUCE, SECURE, Sites, are_equal, nudge
from tests.peer.swarms import LAYERS, until


def make_model(dtype=torch.float32):
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 16)).to(dtype)


class FirstSite:
    """Lets only the first site merge early, one chunk at a time, so the others show what is right.

    Attributes:
        calls: counts its calls of ``add``, ``finish`` and ``write_checkpoint``.
        after_add: called after each of the first.
    """

    def __init__(self, state_dir, monkeypatch):
        self.calls = Counter()
        self.after_add = lambda: None
        self._state_dir = state_dir
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(chunking, "MAX_CHUNK_BYTES", 2048)
        monkeypatch.setattr(early_merge, "MIN_STATE_BYTES", 0)
        monkeypatch.setattr(early_merge, "MERGED_AT_A_TIME", 1)
        wait = PeerStorage.wait_in_exchange

        async def wait_at_first_site(storage, condition):
            return await wait(storage, condition if self.owns(storage) else lambda: False)

        monkeypatch.setattr(PeerStorage, "wait_in_exchange", wait_at_first_site)
        self._count(peer_storage._Draft, "add")
        self._count(peer_storage._Draft, "finish")
        self._count(PeerStorage, "write_checkpoint")

    def owns(self, storage):
        return storage._checkpoints.directory.parent == self._state_dir

    def files(self):
        return sorted(path.name for path in (self._state_dir / "checkpoints").iterdir())

    def _count(self, owner, name):
        method = getattr(owner, name)

        async def counted(storage, *arguments):
            self.calls[name] += self.owns(storage)
            result = await method(storage, *arguments)
            if name == "add":
                self.after_add()
            return result

        self._monkeypatch.setattr(owner, name, counted)


@pytest.fixture
def first(tmp_path, monkeypatch):
    return FirstSite(tmp_path / "1", monkeypatch)


def assert_one_model(sites):
    for site in sites[1:]:
        for round, report in sites[0].reports.items():
            assert site.reports[round].model_hash == report.model_hash
            assert are_equal(site.after[round], sites[0].after[round])


@pytest.mark.parametrize(
    ("settings", "dtype"),
    [
        (REDUCE, torch.float32),
        pytest.param(LAYERS, torch.float32, marks=pytest.mark.thorough),
        pytest.param(LAYERS, torch.bfloat16, marks=pytest.mark.thorough),
        pytest.param(SECURE, torch.float32, marks=pytest.mark.thorough),
    ],
    ids=["exact", "layers", "thresholds", "masked"],
)
async def test_a_draft_gives_the_same_model_in_no_more_space(settings, dtype, first, tmp_path):
    listed = []
    first.after_add = lambda: listed.append(first.files())
    sites = await Sites(tmp_path, 3, settings).run(make_model(dtype))
    assert_one_model(sites)
    assert (first.calls["finish"], first.calls["write_checkpoint"]) == (2, 0)
    assert listed[-1] == ["round-1.safetensors", "round-2.tmp"]


@pytest.mark.thorough
async def test_a_server_optimizer_waits_for_all_averages(first, tmp_path):
    nesterov = {"federate": {"aggregator": "nesterov"}}
    assert_one_model(await Sites(tmp_path, 2, REDUCE, nesterov).run(make_model()))
    assert +first.calls == {"write_checkpoint": 2}


async def test_a_draft_with_other_files_than_the_sealed_ones_is_not_used(
    first, tmp_path, monkeypatch
):
    choose = early_merge.EarlyMerge._next_averages

    def choose_own_update(early):
        context = early._context
        own = context.registry.find(context.local, early._round).manifest
        return dict.fromkeys(choose(early), (own.owner, own.update, 1.0))

    monkeypatch.setattr(early_merge.EarlyMerge, "_next_averages", choose_own_update)
    listed = []
    first.after_add = lambda: listed.append(first.files())
    assert_one_model(await Sites(tmp_path, 2, REDUCE).run(make_model()))
    assert any("round-2.tmp" in names for names in listed)
    assert (first.calls["finish"], first.calls["write_checkpoint"]) == (0, 2)


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
async def test_a_draft_is_not_used_if_the_round_closes_without_its_averages(
    first, tmp_path, monkeypatch
):
    merge = RoundMerger.merge
    monkeypatch.setattr(
        RoundMerger,
        "merge",
        lambda merger, close, *rest: merge(merger, replace(close, averages={}), *rest),
    )
    sites = await Sites(tmp_path, 2, REDUCE).run(make_model())
    assert first.calls["add"]
    assert are_equal(sites[0].after[2], sites[0].starts[1])


@pytest.mark.thorough
@pytest.mark.parametrize("step", ["add", "finish"])
async def test_a_full_disk_is_reported_and_waited_for(step, first, tmp_path, monkeypatch):
    disk = Disk(tmp_path / "1" / "checkpoints", monkeypatch)
    sites = Sites(tmp_path, 2, REDUCE)
    if step == "finish":  # the draft gets one chunk
        has_work = early_merge.EarlyMerge._has_work
        monkeypatch.setattr(
            early_merge.EarlyMerge, "_has_work", lambda early: has_work(early) and not early._merged
        )
        first.after_add = lambda: setattr(disk, "full", True)

    async def make_room_when_told(site):
        events = site.peer.events()
        await until(lambda: any(isinstance(each, StorageChanged) for each in events.drain()))
        assert first.calls[step] == 1
        first.after_add = lambda: None
        disk.full = False

    async def train(site, round):
        await nudge(site, round)
        if (site.number, round) == (0, 1):
            disk.full = step == "add"
            nursery.start_soon(make_room_when_told, site)

    async with trio.open_nursery() as nursery:
        assert_one_model(await sites.run(make_model(), train))
    assert first.files() == ["round-1.safetensors", "round-2.safetensors"]


@pytest.mark.thorough
async def test_a_failing_disk_raises_its_error_in_exchange(first, tmp_path, monkeypatch):
    write = CheckpointWriter.write_slice
    errors = []

    def fail_at_first_site(writer, *arguments):
        if writer._file.name == str(tmp_path / "1" / "checkpoints" / "round-1.tmp"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        write(writer, *arguments)

    async def program(site):
        await nudge(site, 1)
        try:
            await site.peer.exchange(10)
        except P2PFLError as error:
            errors.append(str(error))

    monkeypatch.setattr(CheckpointWriter, "write_slice", fail_at_first_site)
    await Sites(tmp_path, 2, REDUCE).run(make_model(), program=program)
    assert first.calls["add"] == 1
    assert [os.strerror(errno.EIO) in error for error in errors] == [True]
    assert "round-1.tmp" not in first.files()


@pytest.mark.thorough
async def test_a_cancelled_exchange_leaves_no_draft_and_can_be_repeated(first, tmp_path):
    async def train(site, round):
        await nudge(site, round)
        if (site.number, round) == (0, 1):
            with trio.CancelScope() as scope:
                first.after_add = scope.cancel
                await site.peer.exchange(10)
            assert scope.cancelled_caught
            assert first.files() == ["round-0.safetensors"]

    assert_one_model(await Sites(tmp_path, 2, REDUCE).run(make_model(), train))
