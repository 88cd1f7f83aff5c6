"""Measures what attacks cost a working swarm.

    python -m benchmarks attacks --json FILE [--seconds S] [--closed] [NAME ...]

Three peers run rounds as fast as they can. A non-member attacks one of them for some seconds. For
comparison, its process then only uses as much CPU time as the attack did, for as long.
``goodput_ratio`` is the payload per second that the three received under attack, divided by that in
the comparison. ``cpu_ratio`` is the same per second of their own CPU time, which depends less on
other work on the machine. ``cpu_at_rest`` varies least: the CPU time per second that the attack
costs the three between rounds. ``control`` has the same figures without an attack, and shows how
much they vary.

The swarm is open, so that the attacker can do what a holder of the secret can. With ``--closed`` it
has the default admission, and the attacker is a stranger.
"""

import math
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from benchmarks.attacks.attack_table import ATTACKS
from benchmarks.harness.child_process import ProcessFailed, ProcessGroup
from benchmarks.harness.results_output import create_parser, format_table, write

KILOBYTES = 1000
CONTROLS = 3  # measurements without an attack
SETTLE = 0.2  # seconds before each measurement, for effects of the last one to end


@dataclass(frozen=True, slots=True)
class AttackResult:
    """The effect of one attack.

    Attributes:
        goodput_ratio: median over the measurements.
        cpu_ratio: median; 1 minus this is the share of the three peers' CPU time that was lost.
        cpu_at_rest: CPU-seconds per second that it costs the three while they do nothing else.
        rss_peak_mb: highest anonymous memory of the three peers' process, in 10^6 bytes.
        survived: whether every round was complete, the three stayed connected, and their models
            stayed equal.
    """

    attack: str
    goodput_ratio: float
    cpu_ratio: float
    cpu_at_rest: float
    rss_peak_mb: float
    survived: bool


@dataclass(frozen=True, slots=True)
class Interval:
    """Measurements of the attacked peers over some seconds.

    Attributes:
        cpu: seconds that the other process used.
        goodput: bytes of payload per second.
        own_cpu: CPU-seconds per second of the attacked peers.
        is_whole: whether every round was complete, and the three stayed connected.
    """

    seconds: float
    cpu: float
    goodput: float
    own_cpu: float
    peak: int
    is_whole: bool

    @property
    def payload_per_cpu(self) -> float:
        """Return the payload per second of the peers' CPU time."""
        return self.goodput / self.own_cpu


class AttackSetup:
    """Starts the attacked peers, and the process that attacks them or only uses CPU time."""

    def __init__(self, processes: ProcessGroup, *, is_closed: bool) -> None:
        arguments = str(KILOBYTES), "0", "secret" if is_closed else "open"
        self.target_swarm = processes.start("the victims", "attacks.victims", *arguments)
        about = self.target_swarm.wait_for("address")
        target = about["address"], about["swarm"], str(about["chunks"])
        self.attacker = processes.start("the attacker", "attacks.attacker", *target)
        self.attacker.wait_for("ready")

    def read_statistics(self, say: str = "look") -> dict[str, Any]:
        self.target_swarm.send_line(say)
        return self.target_swarm.wait_for("payload")

    def during(self, what: str) -> Interval:
        """Measure the peers while the other process runs a command."""
        time.sleep(SETTLE)
        before = self.read_statistics()
        self.attacker.send_line(what)
        done = self.attacker.wait_for("cpu")
        after = self.read_statistics()
        seconds = done["seconds"]
        return Interval(
            seconds=seconds,
            cpu=done["cpu"],
            goodput=(after["payload"] - before["payload"]) / seconds,
            own_cpu=(after["cpu"] - before["cpu"]) / seconds,
            peak=after["peak"],
            is_whole=not (after["spoilt"] or after["parted"]),
        )


def measure(scene: AttackSetup, name: str, does: str, pairs: int) -> AttackResult:
    """Measure the effect of a command, each time beside one that only uses the same CPU time.

    Measure it once more between rounds.
    """
    attacks, calms = [], []
    for _ in range(pairs):
        attacks.append(scene.during(does))
        calms.append(scene.during(f"burn {attacks[-1].seconds} {attacks[-1].cpu}"))
    scene.read_statistics("rest")
    at_rest = scene.during(does)
    scene.read_statistics("work")
    beside = list(zip(attacks, calms, strict=True))
    return AttackResult(
        name,
        goodput_ratio=median([one.goodput / (calm.goodput or math.inf) for one, calm in beside]),
        cpu_ratio=median(
            [one.payload_per_cpu / (calm.payload_per_cpu or math.inf) for one, calm in beside]
        ),
        cpu_at_rest=at_rest.own_cpu,
        rss_peak_mb=max(one.peak for one in attacks) / 1e6,
        survived=all(one.is_whole for one in (*attacks, *calms, at_rest)),
    )


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "attacks", "What attacks cost a swarm at work.",
        ("--seconds", 1.5, "S", "of each attack"),
        ("--pairs", 1, "N", "measurements of each attack"),
    )  # fmt: skip
    parser.add_argument("--closed", action="store_true", help="attack a swarm with a secret")
    parser.add_argument("names", nargs="*", metavar="NAME", help="of an attack (default: all)")
    args = parser.parse_args(argv)
    for name in args.names:
        if name not in ATTACKS:
            parser.error(f"no such attack: {name!r}")
    with ProcessGroup() as processes:
        scene = AttackSetup(processes, is_closed=args.closed)
        burning = f"burn {args.seconds} {args.seconds / 2}"
        rows = [measure(scene, "nothing", burning, CONTROLS)]
        for name in args.names or ATTACKS:
            print(f"{name} ...", file=sys.stderr, flush=True)  # since all of them take minutes
            try:
                rows.append(measure(scene, name, f"attack {args.seconds} {name}", args.pairs))
            except (ProcessFailed, OSError) as error:
                if scene.attacker.label in str(error):
                    raise  # an error of the attacker says nothing about the peers
                rows.append(AttackResult(name, 0.0, 0.0, 0.0, 0.0, survived=False))
                processes.close()
                scene = AttackSetup(processes, is_closed=args.closed)
    table = [asdict(row) for row in rows]
    results = {row["attack"]: {key: row[key] for key in row if key != "attack"} for row in table}
    control = results.pop("nothing")
    write(args.json, {"control": control, "attacks": results}, format_table(table))
    return 0 if all(row.survived for row in rows[1:]) else 1
