"""A process of torch.distributed's gloo, which exchanges updates with all_gather.

    python -m benchmarks.systems.gloo TASK [all_reduce]

With ``all_reduce`` it averages them instead.

It neither encrypts nor hashes nor writes files. Connections and memory are ready before the time
starts. So it shows the shortest possible time.
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.systems.child import (
    SystemTask,
    digest_of,
    print_json,
    read_line,
    read_task,
    run_single_call,
)
from benchmarks.systems.mean import is_mean


def main(task: SystemTask, reduces: bool) -> None:
    torch.set_num_threads(1)
    print_json(address=None)
    read_line()
    # In a folder of this run alone: a file that a killed process has left would block the next run.
    meeting = Path(task.scratch).parent / "gloo-meeting"
    dist.init_process_group(
        "gloo", init_method=f"file://{meeting}", rank=task.place, world_size=task.peers
    )
    data = bytearray(task.update(task.place).read_bytes())
    mine = torch.frombuffer(data, dtype=torch.float32)
    if reduces:
        average(task, mine)
    else:
        gather(task, mine)
    read_line()


def gather(task: SystemTask, mine: torch.Tensor) -> None:
    """Get the updates of all processes."""
    gathered = [torch.ones_like(mine) for _ in range(task.peers)]  # writing allocates the memory
    dist.barrier()
    print_json(ready=True)
    run_single_call(
        lambda: dist.all_gather(gathered, mine),
        lambda: digest_of(memoryview(each.numpy().data).cast("B") for each in gathered),
    )


def average(task: SystemTask, update: torch.Tensor) -> None:
    """Get the average of all updates, in each round that the benchmark asks for."""
    mine = torch.empty_like(update)
    dist.all_reduce(torch.ones(task.peers))  # opens the connections
    print_json(ready=True)

    def reduce() -> None:
        dist.all_reduce(mine)
        mine.div_(task.peers)

    while True:  # until the benchmark closes the standard input
        run_single_call(
            reduce,
            lambda: digest_of([memoryview(mine.numpy().data).cast("B")]),
            prepare=lambda: mine.copy_(update),
            is_right=lambda: is_mean(task, mine.numpy()),
        )


if __name__ == "__main__":
    main(read_task(), "all_reduce" in sys.argv[2:])
