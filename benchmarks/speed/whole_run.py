"""Times a whole run, from ``join`` to the last model, on emulated links.

    python -m benchmarks whole_run --links devices --json -
    python -m benchmarks whole_run --set federate.aggregator=nesterov --draw 5
    python -m benchmarks whole_run --links institutions --sites 3 --flower default tuned

It needs root and iproute2. Sites add noise instead of training, so all of the time is the
library's. The bound is the least time in which the links can carry the start weights that differ,
the usual layers in each round, and the exact values in the last. A server has the first site's
link. One of its rounds is timed and counts for all, and its start counts as no time. Between
institutions, plain TCP carries the bytes of exact rounds too, with one and with eight connections
from each site to each other one.

``--flower`` also runs all rounds with a deployment of Flower on the same links, and shows where its
time goes. Flower is installed in an environment of its own.
"""

import subprocess
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks.harness import central_server, plain_tcp
from benchmarks.harness.child_process import ProcessFailed
from benchmarks.harness.flower_deployment import SETTINGS, STAGES, FlowerRound, time_flower
from benchmarks.harness.link_namespaces import (
    CONGESTION,
    DEVICE,
    LinkRates,
    NetworkError,
    NetworkNamespace,
    shaped_namespaces,
)
from benchmarks.harness.links_bound import Goodput, average_bound
from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.harness.timed_sites import STARTS, RunTimes, Workload, forked, time_run
from benchmarks.speed.links import MBIT, devices_of
from benchmarks.systems.environments import PreparationError, default_cache, prepare
from benchmarks.systems.system_table import FLOWER
from p2pfl_torrent import ConfigError
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.wording import counted

LINKS = {
    "equal": "all sites have --mbit up",
    "devices": "a server, phones and Raspberry Pis with 5 to 100 Mbit/s up",
    "slow": "as equal, but the last site has an eighth of that",
    "unlimited": "as fast as this machine",
    "lossy": "as equal, with round trips of 60 ms, and 1 % of the packets lost",
    "distant": "as equal, but the first site has five times that, and a round trip of 160 ms",
    "burst": "as equal, but the first site's link lets 5 MB pass at once",
    "shared": "as equal, but the first two sites share one link",
    "institutions": "100 Mbit/s both ways, or --mbit; round trips of 80 ms, 0.05 % loss, and cubic",
}
INSTITUTIONS_MBIT = 100.0
PLAIN_CONNECTIONS = (1, 8)
SETTLED_FROM = 3  # the first round whose work is shared by what the links have delivered


def congestion_of(links: str) -> str:
    """Return TCP's congestion control on these links."""
    return "cubic" if links == "institutions" else CONGESTION


@contextmanager
def places_of(links: str, sites: int, mbit: float) -> Iterator[list[NetworkNamespace]]:
    """Create the links, and yield the namespace of each site."""
    rates = [LinkRates(up=mbit * MBIT)] * (sites - 1 if links == "shared" else sites)
    if links == "devices":
        rates = [each for _, each in devices_of("seed", sites)]
    elif links == "slow":
        rates[-1] = LinkRates(up=mbit * MBIT / 8)
    elif links == "unlimited":
        rates = [LinkRates()] * sites
    elif links == "lossy":
        rates = [LinkRates(up=mbit * MBIT, delay=0.015, loss=0.005)] * sites
    elif links == "distant":
        rates[0] = LinkRates(up=5 * mbit * MBIT, delay=0.08)
    elif links == "institutions":
        rates = [LinkRates(mbit * MBIT, mbit * MBIT, delay=0.02, loss=0.00025)] * sites
    with shaped_namespaces(rates, congestion_of(links)) as places:
        if links == "burst":
            bucket = f"add dev {DEVICE} root tbf rate {mbit}mbit burst 5mb latency 50ms"
            for change in f"del dev {DEVICE} root", bucket:
                command = [*places[0].enter_command, "tc", "qdisc", *change.split()]
                subprocess.run(command, check=True)
        yield [places[0], *places] if links == "shared" else places


@contextmanager
def configured(
    sites: Sequence[dict[str, object]], logs: str = ""
) -> Iterator[list[dict[str, object]]]:
    """Yield the sites' settings for one run. For secure sums, add new keys and a list of them."""
    completed = [
        {**keys, "storage.run_dir": logs and f"{logs}/site-{k}"} for k, keys in enumerate(sites, 1)
    ]
    with TemporaryDirectory() as folder:
        if sites[0].get("federate.secure_sums"):
            states = [Path(folder, str(k)) for k in range(len(sites))]
            listed = {
                "security.admission": "allowlist",
                "security.allow": list(map(identity_of, states)),
            }
            for keys, state in zip(completed, states, strict=True):
                keys.update({**listed, "storage.state_dir": str(state)})
        yield completed


def rates_of(places: Sequence[NetworkNamespace]) -> list[Goodput]:
    """Return each site's part of its link's nominal rates."""
    return [
        Goodput(*((rate or float("inf")) / 8 / places.count(each) for rate in rates))
        for each in places
        for rates in [(each.link.up, each.link.down)]
    ]


def bound_seconds(workload: Workload, rates: Sequence[Goodput]) -> float:
    """Return the least seconds that the links need for a run with layers."""
    size = workload.megabytes * 1e6
    slowest = min(rates[0].up, *(each.down for each in rates[1:]))
    start = size / slowest if workload.start == "random" else 0.0
    layers = central_server.LayeredTask("fedavg_layers", 0, len(rates), round(size)).sent_bytes
    models = 1 + (workload.rounds - 1) * layers / size
    return start + models * average_bound(size, rates).seconds


def summarize(runs: Sequence[RunTimes]) -> dict[str, Any]:
    """Return the medians of several runs."""
    return {
        "seconds": median(run.start + sum(run.rounds) for run in runs),
        "start": median(run.start for run in runs),
        "round": median(median(run.rounds[SETTLED_FROM - 1 : -1] or run.rounds) for run in runs),
        "last_round": median(run.rounds[-1] for run in runs),
        "exact_rounds": median(sum(run.exact) for run in runs),
        "unused": median(run.unused for run in runs),
        "models_equal": all(run.models_equal for run in runs),
    }


def time_servers(workload: Workload, places: Sequence[NetworkNamespace]) -> list[dict[str, Any]]:
    """Return the rows of a FedAvg server, and of one that sends layers until the last round."""
    size = round(workload.megabytes * 1e6)
    exact, layers = (central_server.measure(m, places, size) for m in ("fedavg", "fedavg_layers"))
    earlier = workload.rounds - 1
    return [
        {"way": way, "seconds": earlier * each + exact, "round": each, "last_round": exact}
        for way, each in (("FedAvg server", exact), ("server with our layers", layers))
    ]


def time_plain_tcp(
    workload: Workload, places: Sequence[NetworkNamespace]
) -> Iterator[dict[str, Any]]:
    """Yield the rows of plain connections that carry the bytes of exact rounds."""
    for count in PLAIN_CONNECTIONS:
        seconds = plain_tcp.measure(places, round(workload.megabytes * 1e6), count)
        way = f"plain TCP, {counted(count, 'connection')}"
        yield {
            "way": way,
            "seconds": workload.rounds * seconds,
            "round": seconds,
            "last_round": seconds,
        }


def summarize_flower(runs: Sequence[Sequence[FlowerRound]]) -> dict[str, float]:
    """Return the medians of several runs of Flower, all of whose rounds are exact."""
    return {
        "seconds": median(sum(each.seconds for each in run) for run in runs),
        "round": median(each.seconds for run in runs for each in run),
        "last_round": median(run[-1].seconds for run in runs),
    }


def stage_rows(runs: Mapping[str, Sequence[Sequence[FlowerRound]]]) -> list[dict[str, object]]:
    """Return where Flower's time goes. These are means, so that they add up to the mean round."""
    rows: list[dict[str, object]] = []
    for way, of_way in runs.items():
        rounds = [each for run in of_way for each in run]
        stages = {stage: fmean(each.stages[stage] for each in rounds) for stage in STAGES}
        cpu_seconds = fmean(each.app_cpu_seconds for each in rounds)
        rows.append({"seconds of a round": way, **stages, "CPU-s of a start": cpu_seconds})
    return rows


def _keep_busy() -> None:
    while True:
        pass


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "whole_run", "a whole run, beside the links' bound and a server",
        ("--sites", 6, "N"), ("--megabytes", 20.0, "M", "of the model"), ("--mbit", 10.0, "RATE"),
        ("--rounds", 10, "N"), ("--repeats", 3, "N"),
        ("--busy", 0, "N", "processes that use a core each meanwhile"),
        ("--run-dir", "", "DIR", "keep the logs of the first run"),
        ("--draw", 0, "ROUND", "draw when each site's processor and uplink are busy in that round"),
    )  # fmt: skip
    kinds = "; ".join(f"{name}: {text}" for name, text in LINKS.items())
    parser.add_argument("--links", choices=LINKS, default="equal", help=kinds.replace("%", "%%"))
    parser.add_argument("--start", choices=STARTS, default="head", help="which weights differ")
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of all sites"
    )
    parser.add_argument("--true-uplinks", action="store_true", help="also with network.uplink set")
    parser.add_argument("--exact", action="store_true", help="also without layers")
    parser.add_argument("--no-server", action="store_true", help="nor plain TCP")
    parser.add_argument("--no-swarm", action="store_true", help="time only the others")
    parser.add_argument(
        "--flower", nargs="+", choices=SETTINGS, default=[], help="also Flower, with these settings"
    )
    args = parser.parse_args(argv, Namespace(mbit=None))  # stays None unless it is given
    if args.mbit is None:
        args.mbit = (
            INSTITUTIONS_MBIT if args.links == "institutions" else parser.get_default("mbit")
        )
    if args.sites < 2 or min(args.rounds, args.repeats) < 1:
        parser.error("give at least two sites, one round and one repeat")
    if not 0 <= args.draw <= args.rounds:
        parser.error("--draw needs one of the run's rounds")
    pairs = (each.partition("=") for each in args.set)
    settings = {key: yaml.safe_load(value) for key, _, value in pairs}
    try:
        with configured([settings] * args.sites) as (first, *_):
            combine_sources({"federate.mode": "auto", "federate.client_num": args.sites, **first})
    except ConfigError as error:
        parser.error(str(error))
    workload = Workload(args.megabytes, args.rounds, args.start, args.draw)
    flowers = {f"Flower {FLOWER.version}, {each}": SETTINGS[each] for each in args.flower}
    try:
        python = prepare(FLOWER, default_cache()) if flowers else Path()
        with places_of(args.links, args.sites, args.mbit) as places, forked() as start_process:
            for _ in range(args.busy):
                start_process(_keep_busy)
            rates = rates_of(places)
            name = " ".join(args.set) or "nothing set"
            ways: dict[str, list[dict[str, object]]] = {name: [{}] * args.sites}
            if args.true_uplinks:
                ways["true uplinks"] = [{"network.uplink": 8 * each.up / MBIT} for each in rates]
            if args.exact:
                ways["no layers"] = [{"chunk.compression": "none"}] * args.sites
            if args.no_swarm:
                ways.clear()
            runs: dict[str, list[RunTimes]] = {way: [] for way in ways}
            flower_runs: dict[str, list[list[FlowerRound]]] = {way: [] for way in flowers}
            logs = args.run_dir
            for way in [*ways, *flowers] * args.repeats:  # in turn, since a machine's speed drifts
                if way in flowers:
                    flower_runs[way].append(time_flower(python, flowers[way], workload, places))
                    continue
                with configured([settings | keys for keys in ways[way]], logs) as sites:
                    runs[way].append(time_run(workload, list(zip(places, sites, strict=True))))
                logs = ""
            rows = [{"way": way, **summarize(each)} for way, each in runs.items()]
            rows += [{"way": way, **summarize_flower(each)} for way, each in flower_runs.items()]
            exact = average_bound(workload.megabytes * 1e6, rates).seconds
            rows.append(
                {"way": "bound", "seconds": bound_seconds(workload, rates), "last_round": exact}
            )
            if not args.no_server:
                rows += time_plain_tcp(workload, places) if args.links == "institutions" else []
                rows += time_servers(workload, places)
    except (NetworkError, PreparationError, ProcessFailed) as error:
        print(error, file=sys.stderr)
        return 1
    details = {way: list(map(asdict, each)) for way, each in runs.items()}
    result = {"links": args.links, **asdict(workload), "rows": rows, "runs": details}
    result["congestion"] = congestion_of(args.links)
    lines = format_table(rows)
    if flowers:
        result["flower_runs"] = {
            way: [list(map(asdict, run)) for run in each] for way, each in flower_runs.items()
        }
        lines += ["", *format_table(stage_rows(flower_runs))]
    if runs:
        lines += runs[name][0].picture.splitlines()
    write(args.json, result, lines)
    return 0
