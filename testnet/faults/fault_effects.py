"""Computes the combined effect of all active faults on a peer. Pure.

A fault is active from its first action until its end. The effect depends only on the faults that
are active now, not on earlier ones, so that faults may overlap and end in any order.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from testnet.faults.timeline import Action
from testnet.plans.plan import Limits, LinkShape, PeerPlan

LASTING_ACTIONS = frozenset(
    {
        "freeze", "partition", "slow_link", "lossy_link", "cpu_throttle", "disk_full",
        "clock_skew", "battery_drain",
    }
)  # fmt: skip
"""Actions that last until the fault ends; all others happen once."""

LEAST_RATE = 1_000.0  # bit/s: the minimum of htb; a link without any rate is a partition
LEAST_CPUS = 0.01  # cores: the kernel's smallest quota


@dataclass(frozen=True, slots=True)
class FaultEffect:
    """The combined effect of faults on a peer.

    Attributes:
        rates, cpus: factors of what is planned.
        most_cpus: maximum number of cores, applied after the factor.
        cut: nodes that it cannot reach.
        skew: seconds by which its clock is wrong.
    """

    rates: float = 1.0
    loss: float = 0.0
    cpus: float = 1.0
    most_cpus: float | None = None
    cut: frozenset[str] = frozenset()
    frozen: bool = False
    disk_full: bool = False
    skew: float = 0.0

    def link(self, peer: PeerPlan) -> LinkShape:
        """Return the peer's link under these faults."""
        planned = peer.link
        return replace(
            planned,
            up=_scaled(planned.up, self.rates),
            down=_scaled(planned.down, self.rates),
            loss=1 - (1 - planned.loss) * (1 - self.loss),
        )

    def limits(self, peer: PeerPlan, cores: float) -> Limits:
        """Return the peer's limits under these faults.

        Args:
            cores: of the machine, for peers without a limit.
        """
        planned = peer.limits
        if self.cpus == 1 and self.most_cpus is None:
            return planned
        cpus = (cores if planned.cpus is None else planned.cpus) * self.cpus
        if self.most_cpus is not None:
            cpus = min(cpus, self.most_cpus)
        return replace(planned, cpus=max(LEAST_CPUS, cpus))


def active_faults(actions: Iterable[Action]) -> dict[str, Action]:
    """Return the last action of each fault that is still active after these actions."""
    active: dict[str, Action] = {}
    for action in actions:
        if action.what == "heal":
            active = {name: each for name, each in active.items() if each.what != "partition"}
        elif action.ends:
            active.pop(action.fault, None)
        elif action.what in LASTING_ACTIONS:
            active[action.fault] = action
        elif action.what == "kill" and action.fault in active:
            # A drained battery: after a restart it is full again.
            worn = active.pop(action.fault)
            left = tuple(peer for peer in worn.peers if peer not in action.peers)
            if left:  # peers that could not be killed
                active[action.fault] = replace(worn, peers=left)
    return active


def combined_effect(peer: str, active: Mapping[str, Action]) -> FaultEffect:
    """Return the combined effect of the active faults on a peer."""
    found = FaultEffect()
    for action in active.values():
        if action.what == "partition":
            found = replace(found, cut=found.cut | _unreachable(peer, action))
        elif peer in action.peers:
            found = _add_effect(found, action)
    return found


def _unreachable(peer: str, action: Action) -> frozenset[str]:
    if peer in action.peers:
        return frozenset(action.others)
    return frozenset(action.peers) if peer in action.others else frozenset()


def _add_effect(found: FaultEffect, action: Action) -> FaultEffect:
    value = action.value
    if action.what == "freeze":
        return replace(found, frozen=True)
    if action.what == "slow_link":
        return replace(found, rates=found.rates * value)
    if action.what == "lossy_link":
        return replace(found, loss=1 - (1 - found.loss) * (1 - value))
    if action.what == "cpu_throttle":
        least = value if found.most_cpus is None else min(value, found.most_cpus)
        return replace(found, most_cpus=least)
    if action.what == "battery_drain":
        return replace(found, rates=found.rates * value, cpus=found.cpus * value)
    if action.what == "disk_full":
        return replace(found, disk_full=True)
    return replace(found, skew=found.skew + value)


def _scaled(rate: float | None, factor: float) -> float | None:
    return None if rate is None else max(min(rate, LEAST_RATE), rate * factor)
