"""The runs of ``test_real_runs.py``. Most differ from ``calm`` in one respect."""

from tests.runlog.page.run_plans import MEGABYTE, RunPlan, SitePlan

USUAL = SitePlan()
SLOW_RATE = 10_000  # bytes per second
SWARM = {"federate.mode": "swarm", "chunk.architecture": "uniform"}
AUTO = {"federate.mode": "auto"}
DEADLINE = {**SWARM, "bittorrent.timeout": 4}
IMPATIENT = {**SWARM, "federate.absence_timeout": 0}  # the others go on without a killed site
BEST = {"federate.shared_metrics": ["start_loss"], "federate.best_metric": "start_loss"}
SECURE = {
    "federate.mode": "reduce",
    "federate.secure_sums": True,
    "federate.secure_absent": 0,
    "security.admission": "allowlist",
}


def with_last(keys=SWARM, **changes):
    """Return the plan of three sites, of which s2 is unusual."""
    return RunPlan((USUAL, USUAL, SitePlan(**changes)), keys)


PLANS = {
    "calm": with_last({**SWARM, **BEST}),
    "opposite goal": with_last(
        {**SWARM, **BEST, "federate.greater_is_better": True}, goal=-1.0, samples=20
    ),
    "slow trainer": with_last(training=10.0, memory=300 * MEGABYTE),
    "slow link": RunPlan(
        (*(USUAL,) * 3, SitePlan(rate=SLOW_RATE, delay=0.4)),
        SWARM,
        rounds=2,
    ),
    # No chunk of s2 arrives in time.
    "cut short": with_last({**DEADLINE, "network.relay": False}, rate=0.75 * SLOW_RATE),
    "late trainer": with_last(DEADLINE, training=8.0),
    "late on a ring": RunPlan(
        (*(USUAL,) * 3, SitePlan(training=15.0)),
        {**SWARM, "topology.type": "ring", "bittorrent.timeout": 10},
    ),
    "star": RunPlan((USUAL,) * 4, {**SWARM, "topology.type": "star"}, rounds=2),
    "neighbours": RunPlan(
        tuple(SitePlan(goal=goal) for goal in (1.0, 1.1, 1.2, 1.3)),
        {**SWARM, "federate.mode": "neighbour", "topology.type": "ring"},
        rounds=2,
    ),
    "relayed": RunPlan(
        (SitePlan(keys={"network.relay": True}), *(SitePlan(is_hidden=True),) * 2), SWARM, rounds=2
    ),
    "layers": RunPlan((SitePlan(rate=SLOW_RATE),) * 2, AUTO, rounds=2, chunks=32),
    "slow uplink": RunPlan(
        (USUAL, USUAL, SitePlan(rate=5 * SLOW_RATE)), {"federate.mode": "reduce"}, chunks=64
    ),
    "leaves": with_last(fate="leaves"),
    "is killed": with_last(IMPATIENT, fate="is killed"),
    "restarts": with_last(IMPATIENT, fate="restarts"),
    "secure": with_last(SECURE),
    "narrow range": with_last({**SECURE, "federate.secure_range": 1}),
    "noise": with_last({**SWARM, "privacy.clip_norm": 1, "privacy.noise_multiplier": 2}),
    "alone": RunPlan((USUAL,), {"bittorrent.enable": False}),
}
