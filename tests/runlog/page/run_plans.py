"""Plans of small runs whose truth is known, and a process that runs them on virtual time."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.virtual.fork_server import open_server

VALUES = 2048  # of a chunk, in float32
MEGABYTE = 10**6


@dataclass(frozen=True)
class SitePlan:
    """A site. Each training halves the distance of its weights from ``goal`` times a pattern.

    Attributes:
        rate: of its uplink, in bytes per second.
        downlink_factor: how many times as fast its downlink is.
        delay: of its link, in seconds.
        training: seconds of each round.
        memory: the bytes that its process uses.
        is_hidden: whether a firewall keeps others from dialling it.
        fate: what happens to it in round 2: "leaves", "is killed" or "restarts".
    """

    rate: float = 400_000
    downlink_factor: float = 1.0
    delay: float = 0.02
    training: float = 2.0
    goal: float = 1.0
    samples: int = 100
    memory: int = 100 * MEGABYTE
    is_hidden: bool = False
    fate: str = ""
    keys: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class RunPlan:
    """A run of sites named s0, s1 and so on, which all have the configuration ``keys``."""

    sites: tuple[SitePlan, ...] = (SitePlan(),) * 3
    keys: dict[str, Any] = field(default_factory=dict)
    rounds: int = 3
    chunks: int = 8
    record_interval: float = 0.25  # seconds between two writes of the logs; more is cheaper


@contextmanager
def open_runner(
    module: str = "tests.runlog.page.virtual_runs",
) -> Iterator[Callable[[Any, Path], None]]:
    """Yield a function that runs a plan, and leaves the sites' logs in a folder."""
    with open_server(module) as ask:

        def run(plan: Any, folder: Path) -> None:
            assert ask((plan, str(folder))) == b"0\n", "the run has failed: see its error output"

        yield run
