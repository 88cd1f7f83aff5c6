"""Averages the losses of a round's batches, without waiting for the device in each of them."""

from collections.abc import Callable

import torch


class RunningLoss:
    """The losses since the last call of ``take_mean``."""

    def __init__(self) -> None:
        self._sum: torch.Tensor | float = 0.0
        self._count = 0

    def add(self, loss: torch.Tensor | float) -> None:
        """Add the loss of one batch."""
        if hasattr(loss, "detach"):  # also the loss of Opacus's ghost clipping, which is no tensor
            loss = loss.detach()
        value = loss.float().mean() if isinstance(loss, torch.Tensor) else float(loss)
        self._sum = self._sum + value  # not in place: the model may have moved to a GPU
        self._count += 1

    def take_own_mean(self) -> float | None:
        """Return the mean at this rank; None without a loss."""
        return self.take_mean(torch.device("cpu"), lambda own: own)

    def take_mean(
        self, device: torch.device, sum_ranks: Callable[[torch.Tensor], torch.Tensor]
    ) -> float | None:
        """Return the mean over all ranks, which must all call this; None without a loss."""
        own = torch.tensor([float(self._sum), self._count], dtype=torch.float32, device=device)
        self._sum, self._count = 0.0, 0
        total, count = sum_ranks(own).tolist()
        return total / count if count else None
