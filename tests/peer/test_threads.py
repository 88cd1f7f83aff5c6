"""Work that is slow for large models does not run in the network's thread."""

import threading
from pathlib import Path
from typing import Any

import pytest

from p2pfl_torrent.peer.model.local_model import LocalModel
from p2pfl_torrent.store import Checkpoints, Store
from tests.peer.faults.test_restart import one_round, restarted

Threads = dict[str, set[int]]


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> Threads:
    """Records the threads in which each method runs."""
    seen: Threads = {}

    def record(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def called(*args: Any, **named: Any) -> Any:
            seen.setdefault(name, set()).add(threading.get_ident())
            return original(*args, **named)

        monkeypatch.setattr(owner, name, called)

    for name in ("arrays", "load", "score"):
        record(LocalModel, name)
    for name in ("prune", "save"):
        record(Checkpoints, name)
    record(Store, "verified_blocks")
    return seen


@pytest.mark.real_time
@pytest.mark.thorough
async def test_an_async_peer_handles_the_model_in_other_threads(
    threads: Threads, tmp_path: Path
) -> None:
    await one_round(tmp_path)
    assert sorted(threads) == ["arrays", "load", "prune", "save", "score"]
    for thread_ids in threads.values():
        assert threading.get_ident() not in thread_ids


@pytest.mark.real_time
@pytest.mark.thorough
async def test_a_restart_verifies_the_store_in_other_threads(
    threads: Threads, tmp_path: Path
) -> None:
    await one_round(tmp_path)
    threads.clear()
    async with restarted(tmp_path).run() as member:
        assert {known.merged_in for known in member.connection.exchange.machine.registry} == {1}
    assert threads.keys() == {"verified_blocks"}
    assert threading.get_ident() not in threads["verified_blocks"]
