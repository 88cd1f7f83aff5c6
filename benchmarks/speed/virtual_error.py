"""Measures the error of the back end ``virtual``: the same fleets run in network namespaces.

    python -m benchmarks virtual_error
    python -m benchmarks virtual_error --fleets relay,large --repeats 3 --runs kept

It needs root, iproute2, nftables and a quiet machine. The fleets leave two cores half idle, since
real peers that compete for the processor would be no reference. A run's time is the median of its
peers' times from joining to the end of the last round.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory

from benchmarks.harness.results_output import create_parser, format_table, write
from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet.machine import inspect_machine
from testnet.virtual.congestion import WINDOWS

PROGRAM = Path(__file__).parents[1] / "harness" / "fleet_program.py"
COMMON = """\
rounds = 4
step_time = "2 ms"
profiles.clinic = { up = "20 Mbit", down = "20 Mbit", delay = "10 ms" }
profiles.village = { up = "96 kbit", down = "96 kbit", delay = "10 ms" }
profiles.radio = { up = "4 Mbit", down = "10 Mbit", delay = "40 ms", loss = "3 %" }
profiles.hidden = { like = "clinic", up = "5 Mbit", site = "symmetric" }
"""
SWARM = {"federate.mode": "swarm"}


@dataclass(frozen=True, slots=True)
class Case:
    """A fleet, with the width of its model.

    Attributes:
        other: keys of a second setting, whose order with the first must be as in namespaces.
    """

    devices: Mapping[str, int]
    width: int
    keys: Mapping[str, object] = field(default_factory=dict)
    other: Mapping[str, object] = field(default_factory=dict)


FLEETS = {
    "loss": Case({"radio": 4}, 2048, SWARM, {"chunk.compression": "int8"}),
    "deadline": Case(
        {"clinic": 3, "village": 1}, 512, {**SWARM, "topology": "ring", "deadline": 10}
    ),
    "mesh": Case(
        {"smartphone_high": 2, "smartphone_low": 2, "raspberry_pi": 2}, 1024, {"topology": "mesh"}
    ),
    "slowest": Case({"raspberry_pi": 4, "iot_device": 1}, 512),
    "relay": Case({"clinic": 1, "hidden": 2}, 4096, SWARM, {"chunk.compression": "int8"}),
    "large": Case({"smartphone_high": 2, "raspberry_pi": 2}, 16384, {}, SWARM),
}
"""These were chosen before the first measurement. Do not change them to improve a result."""


def run_fleet(
    runs: Path, name: str, case: Case, keys: Mapping[str, object], backend: str, seed: int
) -> tuple[float, float]:
    """Return a run's seconds, and the share that arrived. A finished run is not repeated."""
    name = f"{name}-{backend}-{seed}"
    pattern = f"{name}/peers/*/work/times.json"
    if len(list(runs.glob(pattern))) < sum(case.devices.values()):
        with TemporaryDirectory() as folder:
            devices = "".join(f"devices.{kind} = {count}\n" for kind, count in case.devices.items())
            Path(folder, "fleet.toml").write_text(COMMON + devices, encoding="utf-8")
            shutil.copy(PROGRAM, folder)
            options = [f"--name={name}", f"--backend={backend}", f"--seed={seed}"]
            options += [f"--set={key}={value}" for key, value in keys.items()]
            command = [sys.executable, "-m", "testnet", "up", "fleet.toml", PROGRAM.name, *options]
            subprocess.run(
                [*command, "--skip-link-check", "--", str(case.width)],
                cwd=folder,
                env={**os.environ, RUNS_VARIABLE: str(runs)},
                stdout=subprocess.DEVNULL,
                check=True,
            )
    peers = [json.loads(path.read_bytes()) for path in runs.glob(pattern)]
    return median(each["seconds"] for each in peers), mean(mean(each["shares"]) for each in peers)


def compare(
    runs: Path, name: str, case: Case, keys: Mapping[str, object], repeats: int
) -> dict[str, float]:
    """Return the means of a setting on both back ends, over the seeds."""
    means = {}
    for backend in ("netns", "virtual"):
        found = [run_fleet(runs, name, case, keys, backend, seed + 1) for seed in range(repeats)]
        means[f"{backend}_seconds"] = mean(seconds for seconds, _ in found)
        means[f"{backend}_share"] = mean(share for _, share in found)
    return {**means, "time_ratio": means["virtual_seconds"] / means["netns_seconds"]}


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "virtual_error",
        "Time and share that arrives on the back end virtual, beside netns.",
        ("--fleets", ",".join(FLEETS), "NAMES", f"some of {', '.join(FLEETS)}"),
        ("--repeats", 1, "N", "seeds of each setting"),
        ("--congestion", "bbr", "NAME", f"TCP's congestion control: {' or '.join(WINDOWS)}"),
        ("--runs", "", "DIR", "keep the runs here, and use those that have finished"),
    )
    args = parser.parse_args(argv)
    if unknown := set(args.fleets.split(",")) - FLEETS.keys():
        parser.error(f"there is no fleet {min(unknown)}: use {', '.join(FLEETS)}")
    if args.congestion not in WINDOWS.keys() & inspect_machine().congestion:
        parser.error(
            f"--congestion must be {' or '.join(WINDOWS)}, and be listed in this machine's "
            "net.ipv4.tcp_allowed_congestion_control"
        )
    rows: list[dict[str, object]] = []
    with TemporaryDirectory() as temporary:
        runs = Path(args.runs or temporary).absolute()
        for name in args.fleets.split(","):
            case = FLEETS[name]
            settings = {name: case.keys}
            if case.other:
                settings[f"{name}-{'-'.join(map(str, case.other.values()))}"] = {
                    **case.keys,
                    **case.other,
                }
            for label, keys in settings.items():
                with_tcp = {**keys, "congestion": args.congestion}
                found = compare(runs, f"{label}-{args.congestion}", case, with_tcp, args.repeats)
                rows.append({"fleet": label, "congestion": args.congestion, **found})
    write(args.json, {"fleets": rows}, format_table(rows))
    return 0
