"""Inspecting a machine."""

import os

import pytest

from testnet.machine import inspect_machine, read_gpus, read_subnets, why_no_namespaces
from testnet.network import namespaces
from testnet.plans.gpu import MigSlice, allocate_gpus, environment

TABLE = "0, NVIDIA H100 80GB HBM3, 81559\n1, NVIDIA A100, 40960\n"
LISTING = """\
GPU 0: NVIDIA H100 80GB HBM3 (UUID: GPU-1f2e)
GPU 1: NVIDIA A100 (UUID: GPU-7a0b)
  MIG 3g.20gb     Device  0: (UUID: MIG-0c3d)
  MIG 1g.5gb+me   Device  1: (UUID: MIG-9e8f)
"""
ROUTES = """\
Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT
eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\t0\t0\t0
br1\t005612C6\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
"""


def test_gpus_and_slices_are_read_from_nvidia_smi() -> None:
    whole, cut = read_gpus(TABLE, LISTING)
    assert (whole.index, whole.name, whole.memory, whole.slices) == (
        0, "NVIDIA H100 80GB HBM3", 81559 << 20, (),
    )  # fmt: skip
    assert cut.slices == (
        MigSlice("MIG-0c3d", 428, 20 * 10**9), MigSlice("MIG-9e8f", 142, 5 * 10**9),
    )  # fmt: skip
    assert read_gpus("", "") == ()
    assert read_gpus("NVIDIA-SMI has failed\n", "") == ()


def test_a_gpu_without_a_figure_for_its_memory_is_shared_too() -> None:
    gpus = read_gpus("0, NVIDIA GB10, [N/A]\n", "")
    share = allocate_gpus({1: 400, 2: 400}, gpus, "mps").shares[2]
    assert (share.device, share.memory_fraction, share.memory) == ("0", 0.4, None)
    assert "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT" not in environment(share)


def test_mps_gets_the_uuid_of_a_gpu() -> None:
    gpus = read_gpus(TABLE, LISTING, "0")
    variables = environment(allocate_gpus({1: 100}, gpus, "mps").shares[1])
    assert variables["CUDA_VISIBLE_DEVICES"] == "GPU-1f2e"
    assert variables["CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"] == "GPU-1f2e=8632M"


@pytest.mark.parametrize(("setting", "is_named"), [("1\n", True), ("0\n", False)])
def test_apparmor_is_named_if_it_restricts_namespaces(setting, is_named, tmp_path, monkeypatch):
    (file := tmp_path / namespaces.APPARMOR_SETTING.name).write_text(setting)
    monkeypatch.setattr(namespaces, "APPARMOR_SETTING", file)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("testnet.machine.NAMESPACE_TOOLS", ())
    monkeypatch.setattr("testnet.machine._succeeds", lambda script: False)
    assert why_no_namespaces().startswith("This user may not create network namespaces")
    assert ("AppArmor" in why_no_namespaces()) == is_named


def test_subnets_in_use_are_found() -> None:
    assert read_subnets(ROUTES) == ("198.18.86.0/24",)
    assert read_subnets("") == ()


def test_inspecting_this_machine_changes_nothing() -> None:
    before = os.listdir("/sys/class/net") if os.path.isdir("/sys/class/net") else []
    here = inspect_machine()
    assert here.cores >= 1
    assert here.memory > 1 << 20
    assert here.root == (os.geteuid() == 0 and here.linux)
    if here.why_no_namespaces:
        assert (here.rates, here.netem, here.queue) == (False, False, False)
    assert here.own_congestion in ("", *here.congestion)
    after = os.listdir("/sys/class/net") if os.path.isdir("/sys/class/net") else []
    assert "try" not in set(after) - set(before)


@pytest.mark.parametrize(
    ("visible", "found"),
    [("", []), ("-1", []), ("0", [(0, 0)]), ("GPU-7a", [(1, 2)]), ("MIG-9e8f", [(1, 1)]),
     ("1, 0", [(0, 0), (1, 2)]), ("0,5,1", [(0, 0)])],
)  # fmt: skip
def test_only_visible_gpus_and_slices_are_used(visible: str, found: list[tuple[int, int]]) -> None:
    assert [(gpu.index, len(gpu.slices)) for gpu in read_gpus(TABLE, LISTING, visible)] == found
