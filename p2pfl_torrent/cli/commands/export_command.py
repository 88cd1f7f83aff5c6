"""``p2pfl-torrent export``: writes the model in a state directory as a safetensors file."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from pathlib import Path

from p2pfl_torrent.cli.command_output import print_lines
from p2pfl_torrent.cli.run_states import find_state
from p2pfl_torrent.peer.export.model_export import export_model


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
