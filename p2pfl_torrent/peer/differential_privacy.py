"""Clips this peer's updates, adds noise to them, and keeps the account of the privacy loss."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import trio

from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.privacy.private_change import PrivacyTerms, changed_buffer, privatize
from p2pfl_torrent.core.user_events import PrivacyLoss
from p2pfl_torrent.exchange.disk_writer import DiskWriter
from p2pfl_torrent.peer.update_publisher import UpdateError
from p2pfl_torrent.store import load_account, save_account


class DifferentialPrivacy:
    """Turns trained weights into weights that may leave this peer.

    Args:
        delta: for which epsilon is reported.

    Raises:
        StoreError: the stored account cannot be read.
    """

    def __init__(
        self,
        terms: PrivacyTerms,
        delta: float,
        spec: ModelSpec,
        state_dir: Path,
        disk_writer: DiskWriter,
    ) -> None:
        self._terms = terms
        self._delta = delta
        self._spec = spec
        self._state_dir = state_dir
        self._disk_writer = disk_writer
        self._account = load_account(state_dir)

    async def privatize(
        self, arrays: Arrays, start: Arrays, *, as_change: bool = False
    ) -> dict[str, Array]:
        """Return the weights or changes to share; see ``private_change.privatize``.

        The update is on the stored account before it exists, so a crash cannot hide it.

        Raises:
            UpdateError: training has changed a buffer.
        """
        name = await trio.to_thread.run_sync(changed_buffer, self._spec, arrays, start)
        if name is not None:
            raise UpdateError(
                f"Training has changed the buffer {name!r}, which privacy.clip_norm cannot "
                "protect, so this update was not shared: set chunk.norm_policy to local, or list "
                "the buffer in chunk.exclude, at every peer."
            )
        if self._terms.noise_multiplier:
            await self._disk_writer.run_in_thread(self._count_update)
        add_noise = partial(privatize, as_change=as_change)
        return await trio.to_thread.run_sync(
            add_noise, self._spec, arrays, start, self._terms, os.urandom
        )

    def _count_update(self) -> None:
        account = self._account.with_update(self._terms.noise_multiplier)
        save_account(self._state_dir, account)
        self._account = account

    def loss(self) -> PrivacyLoss | None:
        """Return the privacy loss so far; None if updates are only clipped."""
        if not self._terms.noise_multiplier:
            return None
        return PrivacyLoss(
            epsilon=self._account.epsilon(self._delta),
            record_epsilon=self._account.epsilon(self._delta, sensitivity=2.0),
            delta=self._delta,
            updates=self._account.updates,
        )
