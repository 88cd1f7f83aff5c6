"""Names the device of these tests in pytest's header."""

import torch

from tests.gpu.processes import has_cuda


def pytest_report_header():
    device = f"CUDA {torch.version.cuda}" if has_cuda() else "pretended, since torch finds none"
    return f"GPU: {device}; torch {torch.__version__}"
