"""Measures how training and the network slow each other down.

    python -m benchmarks training --megabytes 150 --json -

A small CNN trains on one thread of torch while an update arrives from another process at 50 MB/s,
and is verified and stored. The network runs either in a thread of the training process, as with
`Peer`, or in its own process. Both are measured in turns, and results are medians over the repeats.

The training speed during a transfer (from the manifest to the last chunk) is compared with that in
the seconds before and after. The transfer's time is compared with that of the previous one, during
which nothing was trained.

Other programs on the same cores can slow down training at any time. So there is a second ratio
(``training_ratio_on_core``) without the time in which the training thread was waiting for a core.
What remains is its own work and waiting for Python's lock. This ratio ignores that the network
needs a core too, which only matters if no core is free.
"""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from benchmarks.harness.child_process import ChildProcess, ProcessGroup
from benchmarks.harness.results_output import REPEATS, create_parser, format_table, medians, write
from benchmarks.swarm_member import MemberSpec

LEAD = 2.0  # seconds of training before and after a transfer, for comparison

Window = tuple[float, float]
Batch = Sequence[float]  # when it ended, and how long training had waited for a core until then


@dataclass(frozen=True, slots=True)
class TransferComparison:
    """One transfer without training, and one during training.

    Attributes:
        training_ratio: training speed during the transfer, divided by that without one.
        training_ratio_on_core: the same without the time spent waiting for a core.
        exchange_ratio: time of the transfer during training, divided by that without training.
        batches_alone, batches_beside: per second, without and during the transfer.
        on_core_alone, on_core_beside: the same without the time spent waiting for a core.
        seconds_alone, seconds_beside: duration of the transfer.
        megabytes_alone: per second, without training.
        cpu_seconds_alone: of the receiving process, without training.
    """

    training_ratio: float
    training_ratio_on_core: float
    exchange_ratio: float
    batches_alone: float
    batches_beside: float
    on_core_alone: float
    on_core_beside: float
    seconds_alone: float
    seconds_beside: float
    megabytes_alone: float
    cpu_seconds_alone: float


def rates(batches: Sequence[Batch], windows: Sequence[Window]) -> tuple[float, float]:
    """Return the batches per second within some windows: of all time, and of the time on a core.

    Raises:
        ValueError: no batch was trained in the windows.
    """
    done = 0
    seconds = waited = 0.0
    for began, ended in windows:
        inside = [batch for batch in batches if began <= batch[0] <= ended]
        if len(inside) > 1:
            done += len(inside) - 1
            seconds += inside[-1][0] - inside[0][0]
            waited += inside[-1][1] - inside[0][1]
    if not done:
        raise ValueError("no batch was trained during the transfer: the update is too small")
    return done / seconds, done / (seconds - waited)


@dataclass(frozen=True, slots=True)
class Transfer:
    """A received update.

    Attributes:
        batches: trained before, during and after the transfer.
        shared_at: when the sender was told to start.
    """

    window: Window
    cpu_seconds: float
    batches: Sequence[Batch]
    shared_at: float

    @property
    def seconds(self) -> float:
        return self.window[1] - self.window[0]


def compare_transfers(megabytes: float, quiet: Transfer, busy: Transfer) -> TransferComparison:
    """Return the results of a transfer without training and one during training."""
    around = [(busy.batches[0][0], busy.shared_at), (busy.window[1], busy.batches[-1][0])]
    alone, on_core_alone = rates(busy.batches, around)
    beside, on_core_beside = rates(busy.batches, [busy.window])
    return TransferComparison(
        training_ratio=beside / alone,
        training_ratio_on_core=on_core_beside / on_core_alone,
        exchange_ratio=busy.seconds / quiet.seconds,
        batches_alone=alone,
        batches_beside=beside,
        on_core_alone=on_core_alone,
        on_core_beside=on_core_beside,
        seconds_alone=quiet.seconds,
        seconds_beside=busy.seconds,
        megabytes_alone=megabytes / quiet.seconds,
        cpu_seconds_alone=quiet.cpu_seconds,
    )


@dataclass(frozen=True, slots=True)
class TransferSetup:
    """A sender, a receiver and a training program, which may be the same process."""

    sender: ChildProcess
    receiver: ChildProcess
    program: ChildProcess

    def transfer(self, *, trains: bool) -> Transfer:
        """Transfer one update, and one back to complete the round."""
        trains_elsewhere = trains and self.program is not self.receiver
        if trains_elsewhere:
            self.program.send_line("train")
            self.program.wait_for("training")
            time.sleep(LEAD)
        self.receiver.send_line("take train" if trains else "take wait")
        self.receiver.wait_for("taking")
        shared_at = time.monotonic()
        self.sender.send_line("share")
        answer = self.receiver.wait_for("window")
        if trains_elsewhere:
            time.sleep(LEAD)
            self.program.send_line("enough")
            answer |= self.program.wait_for("batches")
        self.receiver.send_line("on")
        for process in (self.receiver, self.sender):
            process.wait_for("shared")
        began, ended = answer["window"]
        batches = answer.get("batches", ())
        return Transfer((began, ended), answer["cpu_seconds"], batches, shared_at)


def member_spec(megabytes: float, rounds: int, place: int, bootstrap: Sequence[str]) -> MemberSpec:
    """Return the settings of one of the two peers."""
    config: dict[str, object] = {
        "federate": {
            "mode": "swarm",
            "client_num": 2,
            "total_round_num": rounds,
            "join_timeout": 300.0,
        },
        "bittorrent": {"timeout": 600.0, "linger": 0.0},
        # Only one end has torch, which would choose chunks by the model's architecture.
        "chunk": {"include": ["layer*"], "architecture": "uniform"},
        "network": {"bootstrap": list(bootstrap)},
    }
    return MemberSpec(config, place, megabytes)


def set_up(
    processes: ProcessGroup, megabytes: float, pace: float, rounds: int, *, in_thread: bool
) -> TransferSetup:
    """Start the processes, with the receiver in a thread of the training program or on its own.

    Args:
        pace: megabytes per second.
    """
    sender_spec = member_spec(megabytes, rounds, 0, ())
    sender = processes.start("sender", "harness.training_node", sender_spec, str(int(pace * 1e6)))
    spec = member_spec(megabytes, rounds, 1, [sender.wait_for("address")["address"]])
    program = processes.start("program", "harness.training_loop", spec)
    program.wait_for("up")
    if in_thread:
        program.send_line("join")
        receiver = program
    else:
        receiver = processes.start("receiver", "harness.training_node", spec, "0")
    for process in (receiver, sender):
        process.wait_for("ready")
    return TransferSetup(sender, receiver, program)


def measure(megabytes: float, pace: float, repeats: int) -> dict[str, list[TransferComparison]]:
    """Measure both variants in turns."""
    with ProcessGroup() as processes:
        setups = {
            name: set_up(processes, megabytes, pace, 2 * repeats + 1, in_thread=name == "thread")
            for name in ("thread", "process")
        }
        runs: dict[str, list[TransferComparison]] = {name: [] for name in setups}
        for _ in range(repeats):
            for name, setup in setups.items():
                quiet, busy = (setup.transfer(trains=trains) for trains in (False, True))
                runs[name].append(compare_transfers(megabytes, quiet, busy))
        return runs


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    parser = create_parser(
        "training", "What a training loop and the network take from each other.",
        ("--megabytes", 150.0, "M", "of an update"), ("--pace", 50.0, "M", "megabytes per second"),
        REPEATS,
    )  # fmt: skip
    args = parser.parse_args(argv)
    runs = measure(args.megabytes, args.pace, args.repeats)
    middle = {network: medians(each) for network, each in runs.items()}
    result = {
        name: {**middle[name], "runs": [asdict(run) for run in each]} for name, each in runs.items()
    }
    table = format_table([{"network in a": name, **row} for name, row in middle.items()])
    write(args.json, {"megabytes": args.megabytes, "pace": args.pace, **result}, table)
    return 0
