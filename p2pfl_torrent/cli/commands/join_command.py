"""``p2pfl-torrent join``: runs one member of a swarm, which trains a built-in task."""

from __future__ import annotations

import warnings
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, cast

from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.demo_swarm import topology_name
from p2pfl_torrent.cli.live_view import LiveView
from p2pfl_torrent.cli.training_method import TrainingMethod, choose_training_method
from p2pfl_torrent.cli.training_task import (
    TrainingTask,
    choose_device,
    choose_part,
    limit_threads,
    load_tasks,
)
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.core.errors import ConfigError, P2PFLError, P2PFLWarning
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.display import Display, create_console
from p2pfl_torrent.wording import describe_privacy_loss

if TYPE_CHECKING:
    from rich.console import Console

    from p2pfl_torrent.learning.demo.trainer import Trainer
    from p2pfl_torrent.learning.optimizers import Optimizers
    from p2pfl_torrent.peer import Peer

MAX_SOLO = 3  # rounds in a row without another member, after which the command gives up

CONFIGURED_OPTIONS = {
    "bootstrap": "network__bootstrap", "listen": "network__listen", "lan": "network__lan",
    "rounds": "federate__total_round_num", "recipe": "task__recipe", "data": "task__data_root",
    "download": "task__download", "state": "storage__state_dir",
    "invitation": "security__invitation", "run_dir": "storage__run_dir",
}  # fmt: skip
"""Options that replace a key of the configuration."""


class NoOtherMembersError(P2PFLError):
    """All other members are gone."""


def run(arguments: Namespace) -> int:
    """Train all rounds of the swarm."""
    check_writable(arguments.json)
    config = load_config(arguments)
    part, parts = choose_part(arguments.part, config)
    check_key(config)
    create_state_directory(config)
    [task] = load_tasks(config, parts, [part])
    limit_threads()
    method = choose_training_method(config)
    trainer = task.create_trainer(
        config.federate.on_merge,
        has_momentum=not method.has_controls,
        proximal=method.proximal,
        device=choose_device(config.task),
    )
    console = create_console(progress_stream(arguments.json), plain=arguments.plain)
    for note in method.notes:
        console.print(note, markup=False, soft_wrap=True)
    if config.network.lan:
        text = f'looks for "{config.swarm.name}" on this network'
        console.print(text, markup=False, soft_wrap=True)
    label = config.swarm.site or f"part {part}/{parts}"
    rounds = config.federate.total_round_num
    swarm = LiveRun(config.swarm.name, topology_name(config), rounds, [label])
    display = Display(swarm, console)
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings())
        warnings.simplefilter("ignore", P2PFLWarning)  # the notes and the view show them
        peer = _peer(config, task, trainer, method, display.keep_line)
        stack.callback(_print_directories, config, console)
        stack.enter_context(LiveView(display, label, peer.events(), peer.snapshot))
        stack.enter_context(peer)
        addrs = list(map(without_secret, peer.addrs))  # for a file that is passed on
        reports: list[RoundReport] = []
        if peer.statistics().round > rounds:
            console.print(
                f"All {rounds} rounds of this run are done. To train more, start every peer with "
                "a higher --rounds.",
                soft_wrap=True,
            )
        else:
            reports = train_rounds(peer, task, trainer, allow_solo=not config.bittorrent.enable)
    if config.federate.overlap:  # `exchange` does not return the report of the last but one round
        reports = list(swarm.peers[label].reports.values())
    if reports and (loss := reports[-1].privacy):
        text = describe_privacy_loss(loss.updates, loss.epsilon, loss.record_epsilon, loss.delta)
        console.print(text, markup=False, soft_wrap=True)
    write_json(arguments.json, {"peer_id": peer.peer_id, "addrs": addrs, "rounds": reports})
    return 0


def _print_directories(config: PeerConfig, console: Console) -> None:
    """Say where logs and checkpoints are, also after an error."""
    if config.storage.run_dir and Path(config.storage.run_dir).is_dir():
        console.print(f"Logs are in {config.storage.run_dir}", markup=False, soft_wrap=True)
    if config.storage.state_dir and (Path(config.storage.state_dir) / "checkpoints").is_dir():
        text = f"Key and checkpoints are in {config.storage.state_dir}"
        console.print(text, markup=False, soft_wrap=True)


def _peer(
    config: PeerConfig,
    task: TrainingTask,
    trainer: Trainer,
    method: TrainingMethod,
    on_address: Callable[[str], None],
) -> Peer:
    from p2pfl_torrent.peer import Peer
    from p2pfl_torrent.peer.node.local_peer import AddressPrinter

    calibration = list(trainer.batches()) if config.chunk.norm_policy == "recalibrate" else None
    return Peer(
        config.with_values(federate__on_merge="keep"),  # the trainer resets its optimizer itself
        trainer.model,
        evaluate=task.evaluate,
        optimizer=cast("Optimizers", trainer.optimizer),
        calibration=calibration,
        gradients=trainer.gradient_stats(
            with_samples=not config.chunk.importance_config.snip.use_cached
        ),
        controls=trainer.scaffold() if method.has_controls else None,
        on_address=AddressPrinter(on_address),
    )


def train_rounds(
    peer: Peer, task: TrainingTask, trainer: Trainer, *, allow_solo: bool = False
) -> list[RoundReport]:
    """Train and exchange in each round, as any program with a ``Peer`` does.

    Raises:
        AloneError: there was no other member for ``MAX_SOLO`` rounds in a row.
    """
    reports: list[RoundReport] = []
    solo = 0
    for _ in peer.rounds():
        samples, metrics = 0, {}
        if peer.is_drawn:
            result = trainer.train(task.recipe.epochs, peer.progress, lambda: peer.is_due)
            samples = result.samples
            metrics = {"loss": result.loss, "train_seconds": result.seconds}
        report = peer.exchange(num_samples=samples, metrics=metrics)
        trainer.weights_replaced()
        reports.append(report)
        solo = solo + 1 if report.solo and not allow_solo else 0
        if solo == MAX_SOLO:
            if unreachable := peer.statistics().unreachable:
                from p2pfl_torrent.peer.network.connectivity import describe_unreachable

                raise NoOtherMembersError(describe_unreachable(unreachable))
            raise NoOtherMembersError(
                f"There was no other member for {MAX_SOLO} rounds in a row. Start the others, then "
                "run this command again."
            )
    return reports


def check_key(config: PeerConfig) -> None:
    """Raise ConfigError before any directory is made if the site's key is missing or wrong."""
    from p2pfl_torrent.peer.node.site_key import existing_key  # imports libp2p, which is slow

    existing_key(config)


def create_state_directory(config: PeerConfig) -> None:
    """Create the state directory early, so that an error comes before the data is loaded.

    Raises:
        ConfigError: it cannot be created.
    """
    if config.storage.state_dir:
        try:
            Path(config.storage.state_dir).mkdir(0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"The state directory {config.storage.state_dir} cannot be created "
                f"({error.strerror}): give another with --state."
            ) from error


def load_config(arguments: Namespace) -> PeerConfig:
    """Load the configuration files and apply the options given on the command line."""
    config = PeerConfig.load(*arguments.config)
    given = {key: getattr(arguments, option) for option, key in CONFIGURED_OPTIONS.items()}
    return config.with_values(**{key: value for key, value in given.items() if value})
