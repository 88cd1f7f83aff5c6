"""Small plans for tests, made without inspecting a machine."""

from collections.abc import Sequence

from testnet.plans.plan import Limits, LinkShape, PeerPlan, Plan


def a_plan(
    peers: int,
    *,
    devices: Sequence[str] = ("phone",),
    seed: int = 1,
    backend: str = "process",
    run: str = "test",
    link: LinkShape | None = None,
    limits: Limits | None = None,
) -> Plan:
    """Assign the devices to the peers in turn."""
    return Plan(
        run=run, fleet="test", backend=backend, seed=seed,
        peers=tuple(
            PeerPlan(
                number=number, name=f"peer-{number}", device=devices[(number - 1) % len(devices)],
                address="127.0.0.1", port=0, link=link or LinkShape(up=1e6, down=2e6, delay=0.02),
                limits=limits or Limits(cpus=0.5, memory=1 << 30),
            )
            for number in range(1, peers + 1)
        ),
        bootstrap="127.0.0.1", bootstrap_port=0, shaping="none", congestion="",
    )  # fmt: skip
