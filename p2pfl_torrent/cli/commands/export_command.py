"""``p2pfl-torrent export``: writes the model in a state directory as a safetensors file."""

from __future__ import annotations

import sys
from argparse import Namespace
from pathlib import Path

from p2pfl_torrent.peer.model_export import export_model


def run(arguments: Namespace) -> int:
    """Write the file, and print which round it is from."""
    state_dir, output = Path(arguments.state_dir).expanduser(), Path(arguments.output).expanduser()
    model = export_model(state_dir, output, best=arguments.best, prefix=arguments.prefix)
    print(f"{output} has the model of round {model.round}.")
    if not model.has_tied_names:
        print(
            "An earlier version wrote this state directory, so a tied weight has only its first "
            "name: if the model has any, start the peer once, and export again.",
            file=sys.stderr,
        )
    return 0
