"""A container is given the device nodes of its GPU, so that an update does not take them away."""

import pytest

from testnet.backends import gpu_devices
from testnet.plans.plan import GpuShare

pytest.importorskip("docker")


@pytest.fixture(autouse=True)
def _driver(tmp_path, monkeypatch):
    files = {
        "dev/nvidia-uvm": "",
        "proc/devices": "195 nvidia\n195 nvidiactl\n235 nvidia-uvm\n238 nvidia-caps\n",
        "proc/driver/nvidia/gpus/0000:07:00.0/information": "Device Minor: \t 2\n",
        "proc/driver/nvidia/gpus/0000:0f:00.0/information": "Device Minor: \t 0\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(gpu_devices, "DEV", tmp_path / "dev")
    monkeypatch.setattr(gpu_devices, "PROC", tmp_path / "proc")


def given_to(device):
    settings = gpu_devices.gpu_settings(GpuShare(device, 500, 0.5, "cooperative"))
    assert settings["device_requests"][0].device_ids == [device]
    nodes = [path.rpartition("/")[2] for path in settings["devices"]]
    return nodes, settings.get("device_cgroup_rules", [])


def test_a_gpus_node_is_found_by_its_place_on_the_bus():
    assert given_to("0") == (["nvidiactl", "nvidia-uvm", "nvidia2"], [])
    assert given_to("1") == (["nvidiactl", "nvidia-uvm", "nvidia0"], [])
    assert gpu_devices.gpu_settings(None) == {}


def test_a_slice_may_open_the_nodes_that_the_hook_adds():
    assert given_to("MIG-0c3d") == (["nvidiactl", "nvidia-uvm"], ["c 195:* rw", "c 238:* rw"])


def test_wsl_has_one_node_for_all_gpus():
    (gpu_devices.DEV / "dxg").touch()
    assert given_to("0") == (["dxg"], [])
