"""A peer of hivemind, whose DecentralizedAverager averages the updates of one group of all peers.

Before the time of a round starts, the peers have found each other and formed the group, which takes
hivemind some seconds. It listens and connects on loopback only.
"""

from __future__ import annotations

import ctypes
import json
import multiprocessing
import os
import signal
import time
from typing import Any

from benchmarks.systems.child import (
    SystemTask,
    cpu_seconds_with_children,
    keep_stdout,
    print_json,
    read_line,
    read_task,
    run_single_call,
)

keep_stdout()  # before hivemind's logger uses it

import torch  # noqa: E402

# Importing hivemind compiles two functions that averaging does not use. Torch 2.16 cannot do that.
vars(torch.jit).setdefault("script", lambda function: function)

import hivemind  # type: ignore[import-not-found]  # noqa: E402
from hivemind.averaging.control import (  # type: ignore[import-not-found]  # noqa: E402
    AveragingStage,
)

from benchmarks.systems.mean import is_mean  # noqa: E402

PATIENCE = 120.0  # seconds to form the group
MATCHMAKING = 10.0  # seconds in which a peer can be found; more than hivemind's request timeout
PR_SET_PDEATHSIG = 1
ONLY_LOOPBACK: dict[str, Any] = {
    "host_maddrs": ["/ip4/127.0.0.1/tcp/0"],
    "auto_nat": False,
    "nat_port_map": False,  # it would look for a router
    "use_relay": False,
    "use_auto_relay": False,
    "use_ipfs": False,
}


def end_with_parent() -> None:
    """Make a forked process end with this one, even if this one is killed."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def join(task: SystemTask) -> hivemind.DHT:
    """Start the peer's hash table. The first peer starts before the others, which connect to it."""
    if task.place:
        print_json(address=None)
        first = [json.loads(read_line())[0]]
        return hivemind.DHT(initial_peers=first, start=True, **ONLY_LOOPBACK)
    dht = hivemind.DHT(start=True, **ONLY_LOOPBACK)
    print_json(address=str(dht.get_visible_maddrs()[0]))
    read_line()
    return dht


def main(task: SystemTask) -> None:
    multiprocessing.set_start_method("fork", force=True)  # its processes cannot be pickled
    os.register_at_fork(after_in_child=end_with_parent)
    # It leaves some sockets behind.
    hivemind.p2p.P2P._UNIX_SOCKET_PREFIX = f"/unix{task.scratch}/"
    torch.set_num_threads(1)
    dht = join(task)
    update = torch.frombuffer(bytearray(task.update(task.place).read_bytes()), dtype=torch.float32)
    averager = hivemind.averaging.DecentralizedAverager(
        [update.clone()],
        dht,
        start=True,
        prefix="benchmark",
        target_group_size=task.peers,
        min_group_size=task.peers,
        min_matchmaking_time=MATCHMAKING,
    )
    steps = []
    print_json(ready=True)

    def form_group() -> None:
        with averager.get_tensors() as (tensor,):
            tensor.copy_(update)
        step = averager.step(require_trigger=True, wait=False, timeout=PATIENCE)
        while step.stage is not AveragingStage.AWAITING_TRIGGER:
            if step.done():
                step.result()  # raises what went wrong
            time.sleep(0.05)
        steps.append(step)

    def average() -> None:
        step = steps.pop()
        step.allow_allreduce()
        step.result()

    def is_right() -> bool:
        with averager.get_tensors() as (tensor,):
            return is_mean(task, tensor.numpy())

    try:
        while True:  # until the benchmark closes the standard input
            run_single_call(
                average,
                lambda: "mean",  # peers add the change to their own values, so the last bits differ
                prepare=form_group,
                is_right=is_right,
                cpu=cpu_seconds_with_children,
            )
    finally:
        averager.shutdown()
        dht.shutdown()


if __name__ == "__main__":
    main(read_task())
