"""What a fleet's launcher records: its peers, its events and the faults that it injects."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pfl_torrent.wording import joined

ENDED_EVENT = "ended"
"""``what`` of a fleet's last event."""

UNREADABLE_EVENT = "unreadable"
"""``what`` of the event that replaces an unreadable line."""

ALONE, FEDERATED, POOLED, SERVER = "alone", "federated", "pooled", "server"
"""The values of ``FleetFile.training``."""


@dataclass(frozen=True, slots=True)
class FleetPeer:
    """A peer of a fleet.

    Attributes:
        label: its name.
        device: its type of device.
        run_dir: its run directory, relative to the fleet's.
        gpu: its share of a GPU, in thousandths; None without one.
        up: its upload rate in bit/s; None without a limit.
        down: its download rate in bit/s; None without a limit.
    """

    label: str
    device: str
    run_dir: str
    gpu: int | None = None
    up: float | None = None
    down: float | None = None


@dataclass(frozen=True, slots=True)
class FleetFile:
    """The content of ``fleet.json``.

    Attributes:
        name: the run's name.
        topology: a short name of the overlay, such as ``mesh of 3``.
        rounds: the total number of rounds; 0 if only the peers' program knows it.
        seats: the peers.
        seed: the fleet's seed; None if it is not known.
        settings: all else that defines the run, as text by key.
        training: its kind, in a sweep with baselines. ``ALONE`` and ``POOLED`` have the settings
            of their federated run.
        congestion: the congestion control of TCP, real or simulated; empty if it is not known.
    """

    name: str
    topology: str
    rounds: int
    seats: tuple[FleetPeer, ...]
    seed: int | None = None
    settings: Mapping[str, str] = field(default_factory=dict, hash=False)
    training: str = ""
    congestion: str = ""


@dataclass(frozen=True, slots=True)
class FleetEvent:
    """An event of a fleet, or a fault injected into it.

    Attributes:
        t: seconds since 1970.
        what: the kind of event, or a fault's action.
        text: a description; can be empty.
        fault: the fault's name; empty for other events.
        peers: the peers affected.
        others: the peers on the other side of a partition.
        ends: whether this event ends the fault.
        ok: whether it succeeded.
        round: the latest round that any peer had begun, for a fault of the fleet's file; else 0.
    """

    t: float
    what: str
    text: str
    fault: str = ""
    peers: tuple[str, ...] = ()
    others: tuple[str, ...] = ()
    ends: bool = False
    ok: bool = True
    round: int = field(default=0, kw_only=True)


FAULT_WORDS = {
    "kill": "killed", "start": "started again", "freeze": "frozen", "partition": "cut off",
    "slow_link": "slow link", "lossy_link": "lossy link", "cpu_throttle": "throttled",
    "disk_full": "disk full", "clock_skew": "wrong clock", "battery_drain": "low battery",
}  # fmt: skip
"""How to describe a peer with a fault, in at most 11 characters for those that last."""


@dataclass(slots=True)
class Fault:
    """A fault with its peers and duration.

    Attributes:
        name: its name in the logs.
        what: the kind of fault, such as ``freeze``.
        ended: None while it lasts; equal to ``began`` if it is momentary.
        round: of a kill or a start, as in ``FleetEvent``.
    """

    name: str
    what: str
    peers: tuple[str, ...]
    began: float
    ended: float | None = None
    round: int = 0

    def __str__(self) -> str:
        """Describe a peer that has it."""
        return FAULT_WORDS.get(self.what, self.what.replace("_", " "))


def describe_simulated_time(settings: Mapping[str, str]) -> str:
    """Return a sentence on the times of a fleet with these settings; "" if they are real."""
    if settings.get("backend") != "virtual":
        return ""
    charges = [
        f"{key} {value}"
        for key, value in settings.items()
        if key.endswith("step_time") or (key.endswith("round_time") and not value.startswith("0 "))
    ]
    return f"All times are simulated, with {', '.join(charges)} on one core."


def describe_congestion(names: Iterable[str]) -> str:
    """Return a sentence on the ``FleetFile.congestion`` of some runs; "" if none is known."""
    known = sorted(set(filter(None, names)))
    if len(known) > 1:
        return f"The runs differ in TCP's congestion control: {joined(known)}."
    return "".join(f"TCP had the congestion control {name}." for name in known)
