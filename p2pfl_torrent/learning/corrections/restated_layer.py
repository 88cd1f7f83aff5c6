"""Gives a BatchNorm module a site's statistics, without waiting for the device."""

from __future__ import annotations

from typing import Any

import torch

from p2pfl_torrent.core.model.restated_norms import NormValues


class RestatedLayer:
    """A BatchNorm module from the start of a round, which the round's first step restates.

    Args:
        table: as ``Restatement.table`` returns it.
    """

    def __init__(self, norm: Any, table: torch.Tensor) -> None:
        self._norm = norm
        self._table = table
        batches = getattr(norm, "num_batches_tracked", None)
        self._earlier_batches = batches.clone() if isinstance(batches, torch.Tensor) else None

    def restate(self, *, is_resumed: bool) -> None:
        """Restate the module, unless it comes from a checkpoint in which a step has done that.

        The module keeps what the round's forward passes have measured, and what the program has
        written into its weights. Every case is a ``torch.where``, because an ``if`` on a tensor
        would wait for the device.
        """
        tensors = [getattr(self._norm, name) for name in NormValues._fields]
        table = self._table.to(tensors[0].device)
        common_weights, common_statistics, own_weights, own_statistics, factors = table
        weights, statistics = torch.stack(tensors).to(table).chunk(2)

        # The inverse of ``Restatement.convert_back``, so that the update has the program's change
        # as it was made. Row 0 is the weight, and row 1 the bias.
        change = weights - common_weights
        restated = own_weights + factors * change[0]
        restated[1] += change[1]
        restated = torch.where(weights[0] == 0, weights, restated)  # a pruned channel

        # The running statistics are a share of the swarm's, plus what this round has measured. Only
        # that share is replaced. It is all of them if no forward pass has changed them.
        share = torch.where((statistics == common_statistics).all(), 1, self._earlier_share(table))
        measured = statistics - share * common_statistics
        measured[1].clamp_(min=0)  # a variance, which the program may have reset
        # A statistic that has overflowed stays as it is, since arithmetic could make it NaN.
        statistics = torch.where(measured.isfinite(), share * own_statistics + measured, statistics)

        # After a restart, weights that differ from the swarm's show that a step has restated the
        # module before the checkpoint. Restating it again would apply the factors twice.
        for tensor, new in zip(tensors, [*restated, *statistics], strict=True):
            tensor.copy_(torch.where(change.any(), tensor, new) if is_resumed else new)

    def _earlier_share(self, like: torch.Tensor) -> torch.Tensor:
        """Return the share that the round's start still has in the statistics; 0 if unknown."""
        if self._earlier_batches is None or not hasattr(self._norm, "momentum"):
            return like.new_zeros(())
        earlier = self._earlier_batches.to(like.device)
        batches = (self._norm.num_batches_tracked - earlier).to(like)
        momentum = self._norm.momentum
        share = earlier / (earlier + batches) if momentum is None else (1 - momentum) ** batches
        return torch.where(batches > 0, share, 0)
