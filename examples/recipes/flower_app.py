"""A ClientApp of Flower fits a linear model, and `run_client_app` runs it without a server.

python flower_app.py 1             # prints its ADDRESS
python flower_app.py 2 ADDRESS     # in another terminal
"""

import sys

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from p2pfl_torrent.integrations.flower import run_client_app

app = ClientApp()


def load_data(context):
    """Return this site's inputs and targets."""
    partition = context.node_config["partition-id"]
    x = np.random.default_rng(partition).normal(size=(100 * (1 + partition), 4))
    return x, x @ [1, 2, 3, 4]


@app.train()
def train(message, context):
    """Take one step of gradient descent."""
    x, y = load_data(context)
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    weights -= message.content["config"]["lr"] * x.T @ (x @ weights - y) / len(x)
    reply = {"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(RecordDict(reply), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    """Measure the mean squared error."""
    x, y = load_data(context)
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"loss": float(np.mean((x @ weights - y) ** 2)), "num-examples": len(x)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


if __name__ == "__main__":
    arrays, evaluations = run_client_app(
        app,
        ArrayRecord([np.zeros(4)]),
        node_config={"partition-id": int(sys.argv[1]) - 1},
        round_config=lambda round: {"lr": 0.5},
        address=sys.argv[2:],
        rounds=3,
    )
    np.savez(f"model-{sys.argv[1]}.npz", *arrays.to_numpy_ndarrays())
    print(evaluations)
