import pytest
import torch

from p2pfl_torrent.learning.torch_installation import reserved_gpu_memory


def test_without_a_gpu_the_result_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    assert reserved_gpu_memory() is None


def test_memory_of_all_gpus_is_added(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda gpu: 100 + gpu)
    assert reserved_gpu_memory() == 201


def test_an_allocator_without_statistics_gives_no_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(gpu: int) -> int:
        raise RuntimeError("CUDAPluggableAllocator does not yet support getDeviceStats.")

    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "memory_reserved", refuse)
    assert reserved_gpu_memory() is None
