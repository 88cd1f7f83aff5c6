"""Small plans, and modules for nodes to run."""

from collections.abc import Sequence
from pathlib import Path

from testnet.backends import ProcessSpec
from testnet.network.measure import SLACK, TOLERANCE, LinkMeasurement
from testnet.plans.plan import Limits, LinkShape, PeerPlan, Plan, Shaping

# A virtual machine whose host is busy loses a quarter of a link's rate, for minutes at a time. So
# tests bound a measurement tightly only from above, and read the exact rates from the kernel.
WIDE_TOLERANCE = 0.6


def plan(
    run: str,
    links: Sequence[LinkShape],
    *,
    backend: str = "netns",
    shaping: Shaping = "none",
    limits: Limits | None = None,
    congestion: str = "",
) -> Plan:
    peers = tuple(
        PeerPlan(
            number=number,
            name=f"peer-{number}",
            device="test",
            address=f"198.18.0.{number + 1}" if backend == "netns" else "127.0.0.1",
            port=4001 if backend == "netns" else 0,
            link=link,
            limits=limits or Limits(),
        )
        for number, link in enumerate(links, 1)
    )
    bootstrap = "198.18.0.1" if backend == "netns" else "127.0.0.1"
    return Plan(
        run=run,
        fleet="test",
        backend=backend,
        seed=1,
        peers=peers,
        bootstrap=bootstrap,
        bootstrap_port=peers[0].port,
        shaping=shaping,
        congestion=congestion,
    )


def process(
    run_dir: Path, node: str, module: str, *arguments: str, **environment: str
) -> ProcessSpec:
    """Return a process that runs a standard module, or one in a test's folder on PYTHONPATH."""
    return ProcessSpec(module, arguments, environment, run_dir / "peers" / node / "log")


def assert_no_faster_than_planned(link: LinkMeasurement) -> None:
    """A busy machine can make a link slower, but never faster."""
    for found, wanted in ((link.up, link.wanted.up), (link.down, link.wanted.down)):
        assert found is None or found <= wanted * (1 + TOLERANCE)
    assert link.round_trip >= 2 * link.wanted.delay - SLACK
