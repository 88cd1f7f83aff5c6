"""``p2pfl-torrent export``: writes the model in a state directory as a safetensors file."""

from __future__ import annotations

import sys
from argparse import Namespace
from pathlib import Path

from p2pfl_torrent.peer.model_export import export_model


def run(arguments: Namespace) -> int:
    """Write the file, and print which round it is from."""
    state_dir, output = Path(arguments.state_dir).expanduser(), Path(arguments.output).expanduser()
    base = Path(arguments.base).expanduser() if arguments.base else None
    model = export_model(state_dir, output, best=arguments.best, prefix=arguments.prefix, base=base)
    print(f"{output} has the model of round {model.round}.")
    for note in model.notes:
        print(note, file=sys.stderr)
    return 0
