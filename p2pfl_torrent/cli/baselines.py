"""Trains without a swarm, for comparison: each peer on its own data, and one model on all data.

``python -m p2pfl_torrent.cli.baselines CONFIG PART...`` prints one accuracy for each part of the
data, in the order given; part 0 is all data. ``demo`` runs it as a process, which it can stop at
any moment, and so does not need to import torch itself.
"""

import sys
from pathlib import Path

from p2pfl_torrent.cli.exit_with_parent import exit_with_parent
from p2pfl_torrent.cli.training_task import TrainingTask, limit_threads, load_tasks
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.system.processes import lower_priority


def main(file: str, *parts: str) -> None:
    """Train on each part in turn and print its accuracy on a line."""
    exit_with_parent()
    lower_priority()  # leaves the processor to the peers, and uses the time in which they wait
    limit_threads()
    config = PeerConfig.load(Path(file))
    tasks = load_tasks(config, config.federate.client_num, [int(part) for part in parts])
    for task in tasks:
        print(train_and_evaluate(task, config.federate.total_round_num), flush=True)


def train_and_evaluate(task: TrainingTask, rounds: int) -> float:
    """Train for as many epochs as the swarm does in all rounds, from the same initial weights."""
    trainer = task.create_trainer()
    trainer.train(rounds * task.recipe.epochs)
    return task.evaluate(trainer.model)["accuracy"]


if __name__ == "__main__":
    main(*sys.argv[1:])
