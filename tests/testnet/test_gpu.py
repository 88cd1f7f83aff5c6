"""Shares of GPUs: assignment, MIG slices, and environment variables."""

from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.cli import training_task
from testnet.plans import gpu
from testnet.plans.gpu import (
    WHOLE,
    Gpu,
    MigSlice,
    allocate_gpus,
    environment,
    first_fit_decreasing,
    simulated_gpus,
)
from testnet.plans.plan import GpuShare

WANTED = st.lists(st.integers(1, WHOLE), min_size=1, max_size=30)
GPUS = st.lists(st.integers(2 * 10**9, 100 * 10**9), min_size=1, max_size=6).map(
    lambda sizes: [Gpu(index, "a", memory) for index, memory in enumerate(sizes)]
)


@given(WANTED, st.lists(st.integers(0, WHOLE), max_size=6), st.integers(0, 100))
def test_sizes_fit_into_their_rooms(sizes: list[int], rooms: list[int], each: int) -> None:
    placed = first_fit_decreasing(sizes, rooms, [each] * len(rooms))
    free = list(rooms)
    for size, room in zip(sizes, placed, strict=True):
        if room is not None:
            free[room] -= size + each
    assert all(left >= 0 for left in free)
    for size, room in zip(sizes, placed, strict=True):
        assert room is not None or all(size + each > left for left in free)


def test_the_largest_first() -> None:
    assert first_fit_decreasing([300, 700, 600, 400], [1000, 1000], [0, 0]) == [0, 0, 1, 1]
    assert first_fit_decreasing([1], [], []) == [None]


@given(WANTED, GPUS)
def test_shares_and_contexts_fit_on_the_gpus(sizes: list[int], gpus: list[Gpu]) -> None:
    wanted = dict(enumerate(sizes, 1))
    made = allocate_gpus(wanted, gpus, "cooperative")
    assert sorted([*made.shares, *made.without_gpu]) == sorted(wanted)
    for each in gpus:
        mine = [share for share in made.shares.values() if share.device == str(each.index)]
        assert sum(share.thousandths + each.context for share in mine) <= WHOLE
        assert sum(share.memory or 0 for share in mine) <= each.memory
    for peer, share in made.shares.items():
        assert 0 < share.thousandths <= wanted[peer]
        assert share.memory_fraction == share.thousandths / WHOLE
        if made.scale < WHOLE:
            assert share.thousandths == wanted[peer] * made.scale // WHOLE
            assert not made.without_gpu


def test_the_seeds_ten_devices_on_two_gpus_keep_their_proportions() -> None:
    wanted = dict(enumerate([350, 350, *[250] * 6, 150, 500], 1))
    made = allocate_gpus(wanted, simulated_gpus(2), "cooperative")
    assert not made.without_gpu
    assert 600 < made.scale < 700  # 2.85 GPUs and ten contexts must fit on two
    assert {share.device for share in made.shares.values()} == {"0", "1"}
    assert allocate_gpus(wanted, simulated_gpus(4), "cooperative").scale == WHOLE


def test_peers_that_never_fit_get_no_gpu_and_others_full_shares() -> None:
    made = allocate_gpus(dict.fromkeys(range(1, 101), 250), simulated_gpus(1), "cooperative")
    assert [share.thousandths for share in made.shares.values()] == [250] * 3
    assert len(made.without_gpu) == 97


def test_each_peer_gets_the_smallest_slice_that_is_large_enough() -> None:
    small, large = MigSlice("MIG-s", 142, 10**10), MigSlice("MIG-l", 428, 4 * 10**10)
    gpus = [Gpu(0, "h", 8 * 10**10, (large, small))]
    made = allocate_gpus({1: 100, 2: 350, 3: 500}, gpus, "cooperative")
    assert made.without_gpu == (1,)
    assert (made.shares[3].device, made.shares[3].thousandths) == ("MIG-l", 428)
    assert (made.shares[2].device, made.shares[2].thousandths) == ("MIG-s", 142)
    assert {share.enforced for share in made.shares.values()} == {"mig"}
    assert environment(made.shares[3])["P2PFL_TORRENT_GPU_FRACTION"] == "1"


def test_the_limits_of_mps_hold_share_and_context_and_fit_the_gpu_together() -> None:
    card = gpu.Gpu(0, "small", 16 << 30)
    shares = gpu.allocate_gpus(dict.fromkeys(range(20), 50), [card], "mps").shares.values()
    settings = [environment(share)["CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"] for share in shares]
    limits = [int(each.removeprefix("0=").removesuffix("M")) << 20 for each in settings]
    for share, limit in zip(shares, limits, strict=True):
        assert 0 <= share.memory + gpu.CONTEXT_BYTES - limit < 1 << 20
    assert len(limits) == 20
    assert sum(limits) <= card.memory


def test_a_share_becomes_environment_variables() -> None:
    assert environment(GpuShare("1", 350, 0.35, "cooperative", 8 << 30)) == {
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
        "CUDA_VISIBLE_DEVICES": "1",
        "P2PFL_TORRENT_GPU_FRACTION": "0.35",
    }
    assert environment(None) == {"CUDA_VISIBLE_DEVICES": ""}
    told = environment(GpuShare("1", 355, 0.355, "mps", 8 << 30))
    assert told["CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"] == "35"
    assert told["CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"] == "0=8668M"  # with the context
    assert environment(GpuShare("1", 3, 0.003, "mps"))["CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"] == "1"
    assert gpu.FRACTION_VARIABLE == training_task.FRACTION_VARIABLE
