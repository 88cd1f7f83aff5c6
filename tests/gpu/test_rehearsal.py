"""``doctor --gpu`` finds out whether a device trains and exchanges as the CPU does."""

import json

import pytest
import torch

from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.machine_checks import _check_torch
from p2pfl_torrent.learning import state, tensor_bytes
from tests.gpu.processes import in_process, needs_the_device, require_cuda


def findings(file, *options):
    code = main(["doctor", "--json", str(file), *options])
    found = json.loads(file.read_text())["findings"]
    return code, {f["name"]: (f["state"], f["text"]) for f in found if f["name"].startswith("GPU ")}


def rehearsal(file, fault):
    from tests.gpu import pretended

    pretended.missing_dtypes.add(torch.float64)
    if fault == "reads":
        read = state.read_tensors
        state.read_tensors = lambda items: read((k, t if t.is_cpu else 0 * t) for k, t in items)
    elif fault == "computes":
        tanh = torch.tanh
        torch.tanh = lambda x: tanh(x) if x.is_cpu else 0.9 * tanh(x)
    elif fault == "sums":
        sums = tensor_bytes._row_sums
        tensor_bytes._row_sums = lambda rows, factors: sums(rows, factors) + (not rows.is_cpu)
    elif fault == "raises":
        pretended.missing_dtypes.add(torch.int64)
    return findings(file, "--gpu")


@needs_the_device
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "states"),
    [
        (None, ["works", "works", "works", "works"]),
        ("sums", ["works", "works", "works", "broken"]),
        ("reads", ["works", "broken", "broken", "works"]),
        ("computes", ["works", "works", "broken", "works"]),
        ("raises", ["broken"]),
    ],
)
def test_the_rehearsal_passes_a_good_device_and_names_a_fault(fault, states, tmp_path):
    code, found = in_process(rehearsal, tmp_path / "found.json", fault, pretended=True)
    assert [state for state, _ in found.values()] == states, found
    assert code == bool(fault)
    assert ("does not support torch.int64" if fault == "raises" else "pretended") in str(found)


@needs_the_device
@pytest.mark.slow
def test_the_rehearsal_passes_a_real_gpu(tmp_path):
    require_cuda()
    code, found = in_process(findings, tmp_path / "found.json", "--gpu")
    assert [state for state, _ in found.values()] == ["works"] * 4, found
    assert code == 0


# As a string, the condition does not run in the process that forks the other tests.
@pytest.mark.skipif("torch.cuda.is_available()", reason="this machine has a GPU")
def test_a_missing_device_is_named(tmp_path):
    code, found = findings(tmp_path / "found.json", "--gpu", "cuda:3")
    assert code == 1
    assert "'cuda:3' cannot be used here" in found["GPU rounds"][1]


@pytest.mark.skipif("torch.cuda.is_available()", reason="this machine has a GPU")
@pytest.mark.parametrize("has_kernels", [True, False])
def test_a_gpu_is_said_to_work_only_if_it_computes(monkeypatch, has_kernels):
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    if has_kernels:
        monkeypatch.setattr(torch, "ones", lambda *shape, device: torch.full(shape, 1.0))
    _, gpu = _check_torch()
    assert gpu.state == ("works" if has_kernels else "missing")
    assert gpu.text.startswith("mps; " if has_kernels else "mps cannot compute")
