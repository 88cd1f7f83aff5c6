"""A small training with which ``doctor`` tries a device."""

import numpy as np
import torch
from torch import nn

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.learning.demo.sgd import SGD
from p2pfl_torrent.learning.demo.trainer import check_device
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.tensor_bytes import ROW, checksum
from p2pfl_torrent.learning.torch_installation import find_torch

STEPS = 10  # in a round


def find_device(name: str) -> str:
    """Return a device that works; for "auto", this machine's accelerator.

    Raises:
        ConfigError: there is no such device.
    """
    if name == "auto":
        if not (name := find_torch().accelerator):
            raise ConfigError(
                f"torch {torch.__version__} finds no GPU here: check the driver, and install a "
                "build of torch for it."
            )
    return str(check_device(name))


def has_same_checksums(device: str) -> bool:
    """Whether a device computes the CPU's checksums, by which sites compare frozen tensors."""
    on_cpu = torch.from_numpy(np.random.default_rng(0).normal(size=65 * ROW)).float()
    on_device = on_cpu.to(device)
    return all(checksum(on_device[start:]) == checksum(on_cpu[start:]) for start in (0, 1))


class RehearsalSite:
    """A model with a frozen layer, running statistics and a counter, and data of its own.

    Attributes:
        samples: the number of its samples, which differs between sites.
    """

    def __init__(self, number: int, device: str) -> None:
        numbers = np.random.default_rng(number)  # the same on every device
        frozen = nn.Linear(16, 256).requires_grad_(False)
        self.model = nn.Sequential(
            frozen, nn.Tanh(), nn.Linear(256, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 4)
        )
        for layer in (frozen, self.model[2], self.model[5]):
            for parameter in layer.parameters():
                values = np.random.default_rng(parameter.numel()).normal(0, 0.1, parameter.shape)
                parameter.data.copy_(torch.from_numpy(values))
        self.model.to(device)
        self.samples = 32 * (number + 1)
        self._x = torch.from_numpy(numbers.normal(size=(self.samples, 16))).float().to(device)
        self._y = self._x[:, :4].argmax(1)
        self._optimizer = SGD(self.model.parameters(), lr=0.1, momentum=0.0)
        self.gradients = GradientStats(self.model, self._optimizer)

    def train(self) -> None:
        """Train for one round."""
        for _ in range(STEPS):
            self._optimizer.zero_grad()
            loss = nn.functional.cross_entropy(self.model(self._x), self._y)
            loss.backward()  # type: ignore[no-untyped-call]
            self._optimizer.step()

    def weights(self) -> np.ndarray[tuple[int, ...], np.dtype[np.float64]]:
        """Return all floats of the model as one vector, without the peer's way of reading them."""
        tensors = [t for t in self.model.state_dict().values() if t.is_floating_point()]
        return torch.cat([tensor.cpu().flatten() for tensor in tensors]).double().numpy()

    def devices(self) -> set[str]:
        """Return the types of the devices that the model's tensors are on."""
        return {tensor.device.type for tensor in self.model.state_dict().values()}
