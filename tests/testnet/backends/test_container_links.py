"""Changes of containers' links exclude each other."""

import fcntl
from collections.abc import Callable
from pathlib import Path

import pytest

from testnet.backends.container_links import LOCK, ContainerLinks
from testnet.plans.plan import Limits, LinkShape, PeerPlan, Plan

PEERS = tuple(
    PeerPlan(n, f"peer-{n}", "phone", f"198.18.200.{n + 1}", 4001, LinkShape(), Limits())
    for n in (1, 2)
)
PLAN = Plan("run", "fleet", "docker", 7, PEERS, "198.18.200.1", 4001, "rates", "reno")

CHANGES: list[Callable[[ContainerLinks], None]] = [
    lambda links: links.set_blocked_nodes("peer-1", ["peer-2"]),
    lambda links: links.shape("peer-1", LinkShape(up=1e6)),
    lambda links: links.restore("peer-1"),
]


@pytest.mark.parametrize("change", CHANGES, ids=["cut", "shape", "restore"])
def test_two_links_never_change_at_the_same_time(
    change: Callable[[ContainerLinks], None], tmp_path: Path
) -> None:
    seen = []

    def first(node: str) -> tuple[int, str]:
        with (tmp_path / LOCK).open("w") as file, pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        seen.append(node)
        return 0, ""  # not running

    change(ContainerLinks(PLAN, tmp_path, first))
    assert "peer-1" in seen
