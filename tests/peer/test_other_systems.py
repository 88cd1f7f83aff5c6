"""Peers need none of the names that Python has only on Linux."""

from __future__ import annotations

import os
import socket

from tests.peer.swarms import all_done, swarm


async def test_a_swarm_trains_without_the_names_that_macos_lacks(monkeypatch, tmp_path) -> None:
    for name in ("TCP_KEEPIDLE", "TCP_USER_TIMEOUT"):
        monkeypatch.delattr(socket, name)
    for name in ("fdatasync", "posix_fadvise", "posix_fallocate", "sched_getaffinity"):
        monkeypatch.delattr(os, name)
    async with swarm(2, state_dirs=tmp_path) as members:
        await all_done(members)
    assert {report.closed_by for member in members for report in member.reports} == {"complete"}
