"""Reads the faults of a fleet's file, and says when to do what to which peers. Pure.

    [[faults]] action = "partition" peers = "peer-1..5" others = "peer-6..10"
        round = 2          # counts from the start of this round by the first peer; default 1
        at = 5             # seconds later; default 0
    for = 20

Random choices depend only on the fleet's seed and the table's number. So the faults are the same in
every run, and adding a table at the end does not change the others.
"""

import random
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from p2pfl_torrent.core.errors import quoted
from testnet.backends import BOOTSTRAP
from testnet.faults.fault_schema import FaultTable
from testnet.plans.plan import PeerPlan, Plan

ActionKind = Literal[
    "kill", "start", "freeze", "partition", "heal", "slow_link", "lossy_link", "cpu_throttle",
    "disk_full", "clock_skew", "battery_drain",
]  # fmt: skip

DRAIN_STEPS = 10  # in which a battery drains: smooth enough, and cheap for 100 peers
HAND_RESTART = " restart"  # ends the name of a fault by hand that will start its peers again
RESTART_AFTER = 5.0  # seconds until a killed peer starts again, by default
ALL = "all"


@dataclass(frozen=True, slots=True)
class Action:
    """One step of a fault.

    Attributes:
        fault: name of the fault. A later action of the same name replaces an earlier one.
        what: ``start`` starts a killed peer again; ``battery_drain`` scales cores and rates.
        others: the other side of a partition: peers, or the bootstrap node.
        value: ``slow_link`` and ``battery_drain``: factor of what is planned; ``lossy_link``: share
            of packets; ``cpu_throttle``: cores; ``clock_skew``: seconds.
        ends: the fault is over, and its effect is undone.
        round: the latest round that had begun when it became due; 0 until then.
    """

    fault: str
    what: ActionKind
    peers: tuple[str, ...]
    others: tuple[str, ...] = ()
    value: float = 0.0
    ends: bool = False
    round: int = field(default=0, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class TimedAction:
    """An action, due ``after`` seconds after the first peer has begun ``round``."""

    round: int
    after: float
    action: Action


def read(
    tables: Sequence[Mapping[str, Any]], plan: Plan, horizon: float
) -> tuple[TimedAction, ...]:
    """Return all actions of a fleet's faults, by round and then by time.

    Args:
        horizon: seconds after which a fault ends that is random over time and has no end.

    Raises:
        DescriptionError: a table is wrong; the message names it and its key.
    """
    timed: list[TimedAction] = []
    for number, raw in enumerate(tables, 1):
        table = FaultTable(number, raw)
        chance = random.Random(f"{plan.seed}/{number}")
        begins, after = table.when()
        chosen = () if table.action == "heal" else _chosen(table, plan, chance)
        others = _others(table, plan, chosen)
        length = horizon if table.length is None else min(table.length, horizon)
        for offset, action in _expand(table, chosen, others, plan, length, chance):
            timed.append(TimedAction(begins, after + offset, action))
    return tuple(sorted(timed, key=lambda each: (each.round, each.after)))


def select(text: str, plan: Plan) -> tuple[str, ...]:
    """Return the peers that a text selects, in the order of the plan.

    It may contain ``peer-3``, ``peer-1..5``, ``3``, ``1..5``, a device or ``all``, separated by
    commas.

    Raises:
        ValueError: a part selects no peer; the message lists what is possible.
    """
    chosen: set[str] = set()
    for word in text.split(","):
        found = [peer.name for peer in plan.peers if _means(word.strip(), peer)]
        if not found:
            devices = ", ".join(sorted({peer.device for peer in plan.peers}))
            raise ValueError(
                f"{quoted(word.strip())} selects no peer: use peer-1 to peer-{len(plan.peers)}, a "
                f"range such as peer-1..2, a device ({devices}) or all"
            )
        chosen.update(found)
    return tuple(peer.name for peer in plan.peers if peer.name in chosen)


def _means(word: str, peer: PeerPlan) -> bool:
    numbers = re.fullmatch(r"(?:peer-)?(\d{1,9})(?:\.\.(?:peer-)?(\d{1,9}))?", word)
    if numbers is not None:
        return int(numbers[1]) <= peer.number <= int(numbers[2] or numbers[1])
    return word in (ALL, peer.name, peer.device)


def _chosen(table: FaultTable, plan: Plan, chance: random.Random) -> tuple[str, ...]:
    share = table.number_or("share", None, 0.0, 1.0)
    if share is None and "peers" not in table.raw:
        raise table.error("peers", "say which: peers = ..., or share = 0.3 for a random share")
    names = _named(table, "peers", plan) if "peers" in table.raw else select(ALL, plan)
    if share is None:
        return names
    drawn = set(chance.sample(names, max(1, round(share * len(names)))))
    return tuple(name for name in names if name in drawn)


def _named(table: FaultTable, key: str, plan: Plan) -> tuple[str, ...]:
    try:
        return select(table.joined_text(key), plan)
    except ValueError as error:
        raise table.error(key, str(error)) from error


def _others(table: FaultTable, plan: Plan, chosen: tuple[str, ...]) -> tuple[str, ...]:
    """Return the other side of a partition: as the table says, or all other nodes."""
    if "others" not in table.raw:
        return _all_but(plan, chosen)
    others = _named(table, "others", plan)
    both = [name for name in others if name in chosen]
    if both:
        raise table.error("others", f"{both[0]} is on both sides")
    return others


def _all_but(plan: Plan, chosen: Collection[str]) -> tuple[str, ...]:
    """Return all other peers and the bootstrap node; nothing if no other peer is left."""
    others = tuple(peer.name for peer in plan.peers if peer.name not in chosen)
    return (*others, BOOTSTRAP) if others else ()


def _expand(
    table: FaultTable, peers: tuple[str, ...], others: tuple[str, ...], plan: Plan, length: float,
    chance: random.Random,
) -> Iterator[tuple[float, Action]]:  # fmt: skip
    """Yield the table's actions, each with its seconds after the start of the fault."""
    name, what = f"faults[{table.position}]", table.action
    if what == "restart":
        yield 0.0, Action(name, "kill", peers)
        yield table.number_or("after", RESTART_AFTER, 0.0, None), Action(name, "start", peers)
    elif what == "kill":
        yield 0.0, Action(name, "kill", peers)
    elif what == "heal":
        yield 0.0, Action(name, "heal", ())
    elif what == "battery_drain":
        yield from _drain(name, peers, table.number("over", 1.0, None))
    elif what == "intermittent":
        for peer in peers:
            yield from _intermittent(f"{name}/{peer}", peer, plan, table, length, chance)
    elif what == "bandwidth_swings":
        for peer in peers:
            yield from _swings(f"{name}/{peer}", peer, table, length, chance)
    else:
        begun = _lasting_action(name, table, peers, others)
        yield 0.0, begun
        if table.length is not None:
            yield length, Action(name, begun.what, peers, begun.others, ends=True)


def _lasting_action(
    name: str, table: FaultTable, peers: tuple[str, ...], others: tuple[str, ...]
) -> Action:
    """Return the first action of a fault that lasts."""
    if table.action == "freeze":
        return Action(name, "freeze", peers)
    if table.action == "partition":
        if not others:
            raise table.error("others", "no peer is left for the other side")
        return Action(name, "partition", peers, others)
    if table.action == "slow_link":
        return Action(name, "slow_link", peers, value=table.number("factor", 1e-6, 1.0))
    if table.action == "lossy_link":
        return Action(name, "lossy_link", peers, value=table.number("loss", 0.0, 0.99))
    if table.action == "cpu_throttle":
        return Action(name, "cpu_throttle", peers, value=table.number("cpus", 0.01, None))
    if table.action == "clock_skew":
        return Action(name, "clock_skew", peers, value=table.number("seconds", None, None))
    return Action(name, "disk_full", peers)


def _drain(name: str, peers: tuple[str, ...], over: float) -> Iterator[tuple[float, Action]]:
    """Reduce cores and rates evenly, then kill the peers."""
    for step in range(1, DRAIN_STEPS):
        left = 1 - step / DRAIN_STEPS
        yield over * step / DRAIN_STEPS, Action(name, "battery_drain", peers, value=left)
    yield over, Action(name, "kill", peers)
    yield over, Action(name, "battery_drain", peers, ends=True)  # in case the kill failed


def _intermittent(
    name: str, peer: str, plan: Plan, table: FaultTable, length: float, chance: random.Random
) -> Iterator[tuple[float, Action]]:
    """Disconnect and reconnect a peer after exponentially distributed times; end connected."""
    means = (table.number("on", 0.5, None), table.number("off", 0.5, None))
    others = _all_but(plan, (peer,)) or (BOOTSTRAP,)
    off = Action(name, "partition", (peer,), others)
    on = Action(name, "partition", (peer,), others, ends=True)
    elapsed, connected = chance.expovariate(1 / means[0]), True
    while elapsed < length:
        connected = not connected
        yield elapsed, on if connected else off
        elapsed += chance.expovariate(1 / means[0 if connected else 1])
    if not connected:
        yield length, on


def _swings(
    name: str, peer: str, table: FaultTable, length: float, chance: random.Random
) -> Iterator[tuple[float, Action]]:
    """Draw a new factor of the planned rates every period, log-uniformly from the range."""
    low, high = table.number_range("range", 1e-6, 1.0)
    period = table.number("period", 0.5, None)
    elapsed = 0.0
    while elapsed < length:
        factor = low * (high / low) ** chance.random()
        yield elapsed, Action(name, "slow_link", (peer,), value=factor)
        elapsed += period
    yield length, Action(name, "slow_link", (peer,), ends=True)


class ActionScheduler:
    """Returns each action when it is due."""

    def __init__(self, timeline: Sequence[TimedAction]) -> None:
        self._waiting = list(timeline)
        self._began: dict[int, float] = {}
        self._given: set[tuple[str, ActionKind]] = set()

    def round_started(self, round: int, now: float) -> None:
        """Record that a peer has begun a round; only the first peer counts."""
        for number in range(1, round + 1):  # rounds that all peers skipped have begun too
            self._began.setdefault(number, now)

    def pop_due(self, now: float) -> list[Action]:
        """Return the actions that have become due, by time; each is returned once."""
        ready: list[tuple[float, Action]] = []
        waiting: list[TimedAction] = []
        for timed in self._waiting:
            began = self._began.get(timed.round)
            if began is not None and began + timed.after <= now:
                due_at = began + timed.after
                round = max(number for number, start in self._began.items() if start <= due_at)
                ready.append((due_at, replace(timed.action, round=round)))
            else:
                waiting.append(timed)
        self._waiting = waiting
        due = [action for _, action in sorted(ready, key=lambda each: each[0])]
        self._given.update((action.fault, action.what) for action in due)
        return due

    def missed(self) -> list[Action]:
        """Return the first action of each fault that was never due, ends excluded."""
        found: dict[tuple[str, ActionKind], Action] = {}
        for each in self._waiting:
            key = each.action.fault, each.action.what
            if not each.action.ends and key not in self._given:
                found.setdefault(key, each.action)
        return list(found.values())

    def will_start(self, peer: str) -> bool:
        """Return whether a killed peer will be started again in a round that has begun."""
        return any(
            each.action.what == "start" and peer in each.action.peers and each.round in self._began
            for each in self._waiting
        )
