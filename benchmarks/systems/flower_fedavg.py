"""The Flower app that ``whole_run`` deploys: Flower's own FedAvg, and clients that do not train.

Flower copies this file to its processes, so it imports nothing from this project. It needs no
torch, which every client would have to import again in every round. The server writes the times of
the run to a file. They are comparable between processes, since all run on one machine.
"""

import json
import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

TOLERANCE = 1e-5  # for each round, of adding float32 values

client = ClientApp()
server = ServerApp()


def change_of(site: int) -> float:
    """Return what a site adds to every weight.

    It differs from that of each other site, since Flower sends equal arrays only once.
    """
    return float(np.sqrt(site + 1)) / 10


@client.train()  # type: ignore[untyped-decorator]  # Flower is not installed here
def train(request: Message, context: Context) -> Message:
    """Return the changed model, the time of this call, and the CPU seconds that preceded it."""
    site = int(context.node_config["site"])
    metrics = {"num-examples": 100, "site": site, "at": time.monotonic()}
    metrics["cpu_seconds"] = time.process_time()
    arrays = [each + change_of(site) for each in request.content["arrays"].to_numpy_ndarrays()]
    content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": MetricRecord(metrics)})
    return Message(content, reply_to=request)


@server.main()  # type: ignore[untyped-decorator]  # Flower is not installed here
def run_rounds(grid: Grid, context: Context) -> None:
    """Run all rounds, and write their times. Fail unless the result is the average of all sites."""
    task = json.loads(context.run_config["task"])
    sites = task["sites"]
    generator = np.random.default_rng(0)
    first = [generator.standard_normal(shape, np.float32) for shape in task["shapes"]]
    ends: list[float] = []
    calls: list[list[dict[str, float]]] = []

    def note_calls(replies: list[Any], _: str) -> MetricRecord:
        if len(replies) != sites:
            raise RuntimeError(f"only {len(replies)} of {sites} sites have replied")
        calls.append([dict(each["metrics"]) for each in replies])
        return MetricRecord()

    strategy = FedAvg(
        fraction_evaluate=0.0,  # it would send the model a second time
        min_train_nodes=sites,
        min_available_nodes=sites,
        train_metrics_aggr_fn=note_calls,
    )
    while len(list(grid.get_node_ids())) < sites:  # the time starts when all are connected
        time.sleep(0.2)
    result = strategy.start(
        grid,
        ArrayRecord(first),
        task["rounds"],
        evaluate_fn=lambda *_: ends.append(time.monotonic()),  # also before the first round
    )
    change = task["rounds"] * np.mean([change_of(site) for site in range(sites)])
    for before, after in zip(first, result.arrays.to_numpy_ndarrays(), strict=True):
        if not np.abs(after - before - change).max() < task["rounds"] * TOLERANCE:
            raise RuntimeError("the last model is not the average of all sites")
    unfinished = Path(task["result"]).with_suffix(".part")  # the benchmark waits for the file
    unfinished.write_text(json.dumps({"ends": ends, "calls": calls}))
    unfinished.rename(task["result"])
