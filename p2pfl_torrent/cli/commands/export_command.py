"""``p2pfl-torrent export``: writes the model in a state directory as a safetensors file."""

import os
import sys
from argparse import Namespace
from pathlib import Path

from p2pfl_torrent.cli.command_output import print_lines
from p2pfl_torrent.core.membership.poll import Poll
from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.runlog.fleet_files import FLEET, NoRunError, find_run
from p2pfl_torrent.runlog.run_reader import load_run

CHECKPOINTS = "checkpoints"


def run(arguments: Namespace) -> int:
    """Write the file and its record, and print which round it is from."""
    state_dir, whose = find_state(arguments.state_dir)
    output = Path(os.path.expanduser(arguments.output))
    base = Path(os.path.expanduser(arguments.base)) if arguments.base else None
    model = export_model(state_dir, output, best=arguments.best, prefix=arguments.prefix, base=base)
    print_lines(f"{output} has the model of round {model.round}.")
    if model.record is None:
        print_lines(f"It has no signed record: {model.no_record}")
    else:
        print_lines(f"{model.record} has its signed record, which p2pfl-torrent verify checks.")
    for note in filter(None, [whose, *model.notes]):
        print_lines(note, file=sys.stderr)
    return 0


def find_state(name: str) -> tuple[Path, str]:
    """Return a state directory, and a sentence if the other peers have other models.

    Of a run, it is that of the first peer with the most common model of the last round. Any other
    name is taken as the path of a state directory.

    Raises:
        RunLogError: no peer of the fleet has kept a model.
    """
    given = Path(os.path.expanduser(name))
    try:
        directory = find_run(name)
    except NoRunError:
        return given, ""
    is_fleet = (directory / FLEET).exists()
    if (given / CHECKPOINTS).exists() or not (is_fleet or any(directory.glob("peer-*/state"))):
        return given, ""
    run, models = load_run(directory), {}
    for label, peer in run.peers.items():
        logs = directory / peer.seat.run_dir
        state = (logs.parent if is_fleet else logs) / "state"
        if peer.last_report is not None and (state / CHECKPOINTS).exists():
            models[label, state] = peer.last_report.next_round, peer.last_report.model_hash
    if not models:
        raise NoRunError(
            f"No peer of {name} has a model: none has finished a round, or their disks had a size "
            "limit and were removed with the fleet, which `up --keep` prevents."
        )
    last = max(round for round, _ in models.values())
    poll = Poll((peer, model) for peer, (round, model) in models.items() if round == last)
    label, state = poll.voters[poll.leaders[0]][0]
    note = f"The peers have {len(poll.voters)} different models; this is that of {label}."
    return state, note if len(poll.voters) > 1 else ""
