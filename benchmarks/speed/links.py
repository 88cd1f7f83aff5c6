"""Runs a swarm on slow and unequal links, beside the best possible time and a central server.

    python -m benchmarks links --json -

Each peer has its own network namespace with a shaped link; needs root and iproute2. First the real
throughput of each link is measured. The model's size is chosen so that, at best, an exchange takes
about a minute. Then there is one round without the slowest device, which all must complete; one
with it, which ends at a deadline; one in the mode ``reduce``, also without it, in which peers get
only the average; and a central server at the best link. Only rates are shaped: there is no extra
delay or loss.

With ``--devices N``, N devices of the same mix average the same model: in the modes ``reduce`` and
``auto``, and through a FedAvg server, also with ``int8`` and with layers both ways. No peer is told
its uplink. ``--profiles`` gives all links the delay and loss of the testnet's device profiles;
``--delays`` only repeats the mode ``reduce`` with these delays. ``--slowest`` runs only the mode
``auto``, with all devices.
"""

import argparse
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from statistics import fmean, median
from typing import Any

from benchmarks.harness import central_server, progressive_rounds
from benchmarks.harness.child_process import ChildProcess, joining_swarm
from benchmarks.harness.link_namespaces import (
    CONGESTION,
    LinkRates,
    NetworkError,
    NetworkNamespace,
    link_bytes,
    shaped_namespaces,
)
from benchmarks.harness.links_bound import Bound, Goodput, average_bound, bound
from benchmarks.harness.links_meter import measure as goodputs
from benchmarks.harness.results_output import add_json, write
from benchmarks.swarm_member import MemberSpec

Device = tuple[str, LinkRates]
MBIT = 1e6
EDGE: Device = ("edge server", LinkRates(100 * MBIT, 1000 * MBIT))
HIGH: Device = ("high phone", LinkRates(50 * MBIT, 100 * MBIT))
LOW: Device = ("low phone", LinkRates(5 * MBIT, 20 * MBIT))
RASPBERRY: Device = ("Raspberry Pi", LinkRates(10 * MBIT, 50 * MBIT))
IOT: Device = ("IoT device", LinkRates(0.128 * MBIT, 0.512 * MBIT))
DELAYS = {EDGE: 0.005, HIGH: 0.02, LOW: 0.1, RASPBERRY: 0.03}  # seconds each way, as in profiles
LOSSES = {EDGE: 0.001, HIGH: 0.005, LOW: 0.02, RASPBERRY: 0.01}

SCENARIOS: dict[str, tuple[list[Device], list[Device]]] = {
    "seed": ([EDGE, *[HIGH] * 2, *[LOW] * 4, *[RASPBERRY] * 2], [IOT]),
}
"""Devices that must complete the round, the best first, and those added in the second round."""

SERVERS = ("fedavg", "fedavg_int8", "fedavg_layers")  # that send only the average
METER_SECONDS = 10.0
SAMPLE_SECONDS = 0.25
IDLE = 0.5  # a sample with less than this share of the mean rate counts as idle
WINDOW = 1.5  # times the best possible time: the deadline of the round with the slowest device
PATIENCE = 10.0  # times the best possible time: a deadline that the first round never needs


def devices_of(scenario: str, count: int) -> list[Device]:
    """Return ``count`` devices in the mix of those that must complete a round, the best first."""
    mix, _ = SCENARIOS[scenario]
    return [mix[index * len(mix) // count] for index in range(count)]


@dataclass(frozen=True, slots=True)
class LinksRound:
    """The results of one round.

    Attributes:
        ratio: its time divided by the best possible time.
        bottleneck_utilisation: bytes sent over the limiting links, divided by what they can carry.
        bottleneck_idle: share of the time in which they carried less than half of their mean.
        duplicate_ratio: payload received more than once, divided by all payload.
        control_ratio: other bytes on the chunk streams, divided by the payload.
        completeness: of each peer, without the updates of the slowest devices.
        crippled: payload that each of these devices received, divided by what its link can carry.
    """

    seconds: float
    bound_seconds: float
    ratio: float
    bottleneck: str
    bottleneck_utilisation: float
    bottleneck_idle: float
    duplicate_ratio: float
    control_ratio: float
    completeness: list[float]
    crippled: list[float]


@dataclass(frozen=True, slots=True)
class AverageRound:
    """The results of one round in the mode ``reduce``.

    Attributes:
        seconds: until the last peer has the average in its model.
        bound_seconds: the best possible time until all peers have an average.
        ratio: its time divided by the best possible time.
        complete: whether no peer had to stop at a deadline.
        sent, received: bytes of the median peer on its chunk streams, in model sizes.
    """

    seconds: float
    bound_seconds: float
    ratio: float
    complete: bool
    models_equal: bool
    sent: float
    received: float


class LinkSampler:
    """Samples what each peer's link has carried: (time, bytes up, bytes down)."""

    def __init__(self, fleet: Sequence[ChildProcess]) -> None:
        self.samples: list[list[tuple[float, int, int]]] = [[] for _ in fleet]
        self._fleet = fleet
        self._over = threading.Event()

    def run(self) -> None:
        while not self._over.wait(SAMPLE_SECONDS):
            for process, samples in zip(self._fleet, self.samples, strict=True):
                try:
                    samples.append((time.monotonic(), *link_bytes(process.pid)))
                except NetworkError:
                    return  # the process has ended early; whoever waits for its answer will notice

    def end(self) -> None:
        self._over.set()

    def idle(self, peers: Sequence[int], up: bool, until: float) -> float:
        """Return the share of samples in which these links carried less than IDLE of their mean."""
        shares = []
        for peer in peers:
            series = [sample for sample in self.samples[peer] if sample[0] <= until]
            counts = [sample[1 if up else 2] for sample in series]
            steps = [after - before for before, after in pairwise(counts)]
            mean = fmean(steps) if steps else 0.0
            shares.append(fmean([step < IDLE * mean for step in steps]) if steps else 1.0)
        return fmean(shares)


@contextmanager
def watched(fleet: Sequence[ChildProcess]) -> Iterator[LinkSampler]:
    """Sample the links while the block runs."""
    watch = LinkSampler(fleet)
    thread = threading.Thread(target=watch.run)
    thread.start()
    try:
        yield watch
    finally:
        watch.end()
        thread.join()


@dataclass(frozen=True, slots=True)
class SwarmTrial:
    """A swarm in some of the namespaces.

    Attributes:
        crippled: how many of the last ones need not complete.
        size: bytes of an update.
        deadline: seconds that the exchange may take.
        run_dir: folder for the peers' logs; "" for none.
        mode: the exchange mode.
    """

    places: Sequence[NetworkNamespace]
    goodputs: Sequence[Goodput]
    crippled: int
    size: int
    deadline: float
    topology: dict[str, object]
    run_dir: str = ""
    mode: str = "swarm"

    def specs(self) -> list[MemberSpec]:
        """Return what its peers are to do."""
        count = len(self.places)
        return [
            MemberSpec(
                {
                    "federate": {
                        "mode": self.mode,
                        "client_num": count,
                        "total_round_num": 2,
                        "join_timeout": 120.0,
                    },
                    "topology": self.topology,
                    "bittorrent": {"timeout": self.deadline, "linger": 0.0},
                    "storage": {"run_dir": f"{self.run_dir}/{index}" if self.run_dir else ""},
                },
                index,
                self.size / 1e6,
                samples_memory=False,
                network={"listen": [f"/ip4/{self.places[index].address}/tcp/0"]},
            )
            for index in range(count)
        ]

    def run(self) -> LinksRound:
        """Run one round in which the peers need all updates."""
        ready, rows, watch, began = self._exchange()
        names = [answer["ready"] for answer in ready]
        edges = {
            index: {names.index(peer) for peer in answer["neighbours"]}
            for index, answer in enumerate(ready)
        }
        return self.figures(rows, names, edges, watch, began)

    def run_average(self) -> AverageRound:
        """Run one round in which the peers need only the average."""
        _, rows, _, _ = self._exchange()
        return self.average_figures(rows)

    def _exchange(
        self,
    ) -> tuple[list[dict[str, Any]], list[dict[str, Any]], LinkSampler, float]:
        """Return the peers' answers before and after a round, the sampled links and its start."""
        within = [namespace.enter_command for namespace in self.places]
        with joining_swarm(self.specs(), within) as fleet:
            ready = [process.wait_for("ready") for process in fleet]
            for process in fleet:
                process.send_line("round")
            for process in fleet:
                process.wait_for("trained")
            with watched(fleet) as watch:
                began = time.monotonic()
                for process in fleet:
                    process.send_line("go")
                rows = [process.wait_for("hash") for process in fleet]
        return ready, rows, watch, began

    def average_figures(self, rows: Sequence[dict[str, Any]]) -> AverageRound:
        """Return the results of a round in the mode ``reduce`` from the peers' answers."""
        best = average_bound(self.size, self.goodputs)
        seconds = max(row["seconds"] for row in rows)
        return AverageRound(
            seconds=seconds,
            bound_seconds=best.seconds,
            ratio=seconds / best.seconds,
            complete=all(row["closed_by"] == "complete" for row in rows),
            models_equal=len({row["hash"] for row in rows}) == 1,
            sent=median(row["uploaded"] + row["control"] for row in rows) / self.size,
            received=median(row["downloaded"] + row["control_down"] for row in rows) / self.size,
        )

    def figures(
        self,
        rows: Sequence[dict[str, Any]],
        names: Sequence[str],
        edges: Mapping[int, Set[int]],
        watch: LinkSampler,
        began: float,
    ) -> LinksRound:
        """Return the results from the peers' answers."""
        whole = len(self.places) - self.crippled
        best = self._bound(whole, edges)
        seconds = max(row["exchange_seconds"] for row in rows[:whole])
        payload = sum(row["payload"] for row in rows)
        return LinksRound(
            seconds=seconds,
            bound_seconds=best.seconds,
            ratio=seconds / best.seconds,
            bottleneck=f"{'up' if best.up else 'down'}link of {sorted(best.peers)}",
            bottleneck_utilisation=self._utilisation(best, rows, seconds),
            bottleneck_idle=watch.idle(best.peers, best.up, began + seconds),
            duplicate_ratio=sum(row["duplicate"] for row in rows) / payload,
            control_ratio=sum(row["control"] for row in rows) / payload,
            completeness=[
                fmean([row["owners"].get(name, 0.0) for name in names[:whole]])
                for row in rows[:whole]
            ],
            crippled=[
                (row["downloaded"] - row["duplicate"])
                / (self.goodputs[index].down * row["exchange_seconds"])
                for index, row in enumerate(rows)
                if index >= whole
            ],
        )

    def _bound(self, whole: int, edges: Mapping[int, Set[int]]) -> Bound:
        inside = set(range(whole))
        return bound(
            self.size,
            self.goodputs[:whole],
            {index: set(edges[index]) & inside for index in inside},
        )

    def _utilisation(self, best: Bound, rows: Sequence[dict[str, Any]], seconds: float) -> float:
        could = sum(
            self.goodputs[peer].up if best.up else self.goodputs[peer].down for peer in best.peers
        )
        keys = ("uploaded", "control") if best.up else ("downloaded", "control_down")
        did = sum(rows[peer][key] for peer in best.peers for key in keys)
        return float(did / (could * seconds))


def run(scenario: str, seconds: float, topology: dict[str, object], run_dir: str) -> dict[str, Any]:
    """Run a whole scenario, and return its JSON result.

    Raises:
        NetworkError: no namespaces can be created here.
    """
    good, crippled = SCENARIOS[scenario]
    devices = [*good, *crippled]
    with shaped_namespaces([*(link for _, link in devices), LinkRates()]) as (*namespaces, hub):
        measured = goodputs(namespaces, hub, METER_SECONDS)
        whole = len(good)
        size = _update_size(seconds, measured[:whole])

        def trial(count: int, deadline: float, name: str, mode: str = "swarm") -> SwarmTrial:
            logs = f"{run_dir}/{name}" if run_dir else ""
            without = len(devices) - count
            return SwarmTrial(
                namespaces[:count], measured[:count], len(crippled) - without, size, deadline,
                {"type": "full"} if mode == "reduce" else topology, logs, mode,
            )  # fmt: skip

        complete = trial(whole, PATIENCE * seconds, "without").run()
        limited = trial(len(devices), WINDOW * seconds, "with").run()
        average = trial(whole, PATIENCE * seconds, "reduce", "reduce").run_average()
        star = {
            mode: central_server.measure(mode, namespaces[:whole], size)
            for mode in central_server.MODES
        }
    return {
        "scenario": scenario,
        "topology": topology,
        "megabytes": size / 1e6,
        "devices": [
            {"name": name, "up_bit_s": link.up, "down_bit_s": link.down, **asdict(goodput)}
            for (name, link), goodput in zip(devices, measured, strict=True)
        ],
        **asdict(complete),
        "with_crippled": asdict(limited),
        "reduce": asdict(average),
        "reduce_over_fedavg": average.seconds / star["fedavg"],
        "central": {f"{mode}_seconds": value for mode, value in star.items()},
        "ratios": {f"central_{mode}": value / complete.seconds for mode, value in star.items()},
    }


def run_averages(
    scenario: str,
    seconds: float,
    count: int,
    run_dir: str,
    *,
    delays: bool = False,
    profiles: bool = False,
    congestion: str = CONGESTION,
) -> dict[str, Any]:
    """Run the mode ``reduce`` and a FedAvg server with ``count`` devices; return the result.

    Args:
        delays, profiles, congestion: as the options of the command.

    Raises:
        NetworkError: no namespaces can be created here.
    """
    devices, (mix, _) = devices_of(scenario, count), SCENARIOS[scenario]
    with shaped_namespaces([*(link for _, link in devices), LinkRates()]) as (*namespaces, hub):
        measured = goodputs(namespaces, hub, METER_SECONDS)
        of_kind = dict(zip(devices, measured, strict=True))
        size = _update_size(seconds, [of_kind[device] for device in mix if device in of_kind])
    links = [_with_profile(device) if profiles else device[1] for device in devices]
    with shaped_namespaces(links, congestion) as namespaces:
        trial = _average_trial(namespaces, measured, size, seconds, run_dir and f"{run_dir}/reduce")
        average = trial.run_average()
        trial = replace(trial, run_dir=run_dir and f"{run_dir}/progressive")
        progressive = progressive_rounds.measure(trial.specs(), namespaces)
        server = {mode: central_server.measure(mode, namespaces, size) for mode in SERVERS}
    delayed: dict[str, Any] = {}
    if delays:
        links = [replace(device[1], delay=DELAYS[device]) for device in devices]
        with shaped_namespaces(links, congestion) as namespaces:
            logs = run_dir and f"{run_dir}/delays"
            slower = replace(trial, places=namespaces, run_dir=logs).run_average()
        delayed = {
            "with_delays": asdict(slower),
            "delays_over_none": slower.seconds / average.seconds,
        }
    return {
        **delayed,
        "scenario": scenario,
        "profiles": profiles,
        "congestion": congestion,
        "megabytes": size / 1e6,
        "reduce": asdict(average),
        "reduce_over_fedavg": average.seconds / server["fedavg"],
        "progressive": asdict(progressive),
        **{f"progressive_over_{mode}": progressive.seconds / server[mode] for mode in SERVERS},
        "central": {f"{mode}_seconds": server[mode] for mode in SERVERS},
    }


def _with_profile(device: Device) -> LinkRates:
    return replace(device[1], delay=DELAYS[device], loss=LOSSES[device])


def run_slowest(scenario: str, seconds: float, run_dir: str) -> dict[str, Any]:
    """Run progressive updates with all devices, also the slowest; return the result.

    Raises:
        NetworkError: no namespaces can be created here.
    """
    good, crippled = SCENARIOS[scenario]
    links = [link for _, link in (*good, *crippled)]
    with shaped_namespaces([*links, LinkRates()]) as (*namespaces, hub):
        measured = goodputs(namespaces, hub, METER_SECONDS)
        size = _update_size(seconds, measured[: len(good)])
        trial = _average_trial(namespaces, measured, size, seconds, run_dir)
        progressive = progressive_rounds.measure(trial.specs(), namespaces)
    return {"scenario": scenario, "megabytes": size / 1e6, "progressive": asdict(progressive)}


def _average_trial(
    places: Sequence[NetworkNamespace],
    links: Sequence[Goodput],
    size: int,
    seconds: float,
    run_dir: str,
) -> SwarmTrial:
    full: dict[str, object] = {"type": "full"}
    return SwarmTrial(places, links, 0, size, PATIENCE * seconds, full, run_dir, "reduce")


def _update_size(seconds: float, links: Sequence[Goodput]) -> int:
    """Return the bytes of an update with which all get all updates in this time, at best."""
    full = {index: set(range(len(links))) - {index} for index in range(len(links))}
    return round(seconds / bound(1.0, links, full).seconds)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks links",
        description="A swarm on shaped links, beside their bound and a central server.",
    )
    parser.add_argument("--scenario", choices=SCENARIOS, default="seed")
    parser.add_argument(
        "--seconds", type=float, default=60.0, metavar="S", help="best possible time"
    )
    parser.add_argument("--topology", default="full", help="full, ring, star, tree or mesh")
    parser.add_argument("--connections", type=int, default=4, metavar="N", help="of a mesh")
    parser.add_argument("--run-dir", default="", metavar="DIR", help="keep the peers' logs")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--devices", type=int, metavar="N", help="only averages, with N devices")
    only.add_argument("--slowest", action="store_true", help="only progressive, with all devices")
    parser.add_argument("--delays", action="store_true", help="with --devices: also with delays")
    parser.add_argument(
        "--profiles", action="store_true", help="with --devices: links with delay and loss"
    )
    parser.add_argument(
        "--congestion", default=CONGESTION, metavar="NAME", help="with --devices: that of TCP"
    )
    add_json(parser)
    args = parser.parse_args(argv)
    if args.devices is not None and args.devices < 2:
        parser.error("--devices must be at least 2")
    if (args.delays or args.profiles) and not args.devices:
        parser.error("--delays and --profiles need --devices")
    signal.signal(signal.SIGTERM, _stop)  # else the namespaces would not be removed
    topology: dict[str, object] = {"type": args.topology, "connections": args.connections}
    try:
        if args.devices:
            result = run_averages(
                args.scenario,
                args.seconds,
                args.devices,
                args.run_dir,
                delays=args.delays,
                profiles=args.profiles,
                congestion=args.congestion,
            )
            lines = average_table(result)
        elif args.slowest:
            result = run_slowest(args.scenario, args.seconds, args.run_dir)
            lines = [progressive_rounds.describe(result["progressive"])]
        else:
            result = run(args.scenario, args.seconds, topology, args.run_dir)
            lines = table(result)
    except NetworkError as error:
        print(error, file=sys.stderr)
        return 1
    write(args.json, result, lines)
    return 0


def _stop(number: int, frame: object) -> None:
    sys.exit(128 + number)


def table(result: Mapping[str, Any]) -> list[str]:
    """Return the results as a table."""
    limited = result["with_crippled"]
    lines = [
        f"{device['name']:14} up {device['up'] / 1e6:8.3f}  down {device['down'] / 1e6:8.3f} MB/s"
        for device in result["devices"]
    ]
    lines += [
        f"updates of {result['megabytes']:.1f} MB; bound by the {result['bottleneck']}",
        f"all complete    {result['seconds']:7.1f} s, {result['ratio']:.3f} of the bound of "
        f"{result['bound_seconds']:.1f} s; bottleneck used {result['bottleneck_utilisation']:.1%}, "
        f"idle {result['bottleneck_idle']:.1%}; duplicates {result['duplicate_ratio']:.2%}, "
        f"control {result['control_ratio']:.2%}; least complete {min(result['completeness']):.1%}",
        f"with slowest    {limited['seconds']:7.1f} s; least complete of the others "
        f"{min(limited['completeness']):.1%}; the slowest received "
        + ", ".join(f"{share:.1%}" for share in limited["crippled"])
        + f" of what its link carries; duplicates {limited['duplicate_ratio']:.2%}",
    ]
    lines += [
        f"central {mode:14}{result['central'][f'{mode}_seconds']:7.1f} s, "
        f"{result['ratios'][f'central_{mode}']:.2f} times the swarm's"
        for mode in central_server.MODES
    ]
    return [*lines, average_line(result)]


def average_table(result: Mapping[str, Any]) -> list[str]:
    """Return the results of ``run_averages`` as a table."""
    servers = [
        f"{mode:16}{result['central'][f'{mode}_seconds']:7.1f} s with a server; progressive takes "
        f"{result[f'progressive_over_{mode}']:.3f} times that"
        for mode in SERVERS
    ]
    lines = [average_line(result), progressive_rounds.describe(result["progressive"]), *servers]
    if "with_delays" in result:
        seconds, ratio = result["with_delays"]["seconds"], result["delays_over_none"]
        lines.append(
            f"with delays     {seconds:7.1f} s in the mode reduce, {ratio:.2f} times as long"
        )
    return lines


def average_line(result: Mapping[str, Any]) -> str:
    """Return the results of the mode ``reduce`` as a line."""
    average = result["reduce"]
    wrong = "" if average["complete"] and average["models_equal"] else "; NOT the same everywhere"
    return (
        f"reduce          {average['seconds']:7.1f} s, {average['ratio']:.3f} of the bound of "
        f"{average['bound_seconds']:.1f} s for an average, "
        f"{result['reduce_over_fedavg']:.2f} times central fedavg's{wrong}"
    )
