"""``--import``: runs the user's Python files that register topologies and other methods."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

from p2pfl_torrent.core.errors import ConfigError

UNKNOWN_METHOD = "or register it"  # the errors about the names of all three kinds contain this


def run_with_imports(command: Callable[[Namespace], int], arguments: Namespace) -> int:
    """Import the files of ``--import``, and run a command that has this option."""
    for file in arguments.imports or ():
        _import_file(Path(file))
    try:
        return command(arguments)
    except ConfigError as error:
        if arguments.imports or UNKNOWN_METHOD not in str(error):
            raise
        raise ConfigError(f"{error} If a file of yours does that, add --import FILE.") from error


def _import_file(file: Path) -> None:
    spec = spec_from_file_location(file.stem, file)
    if spec is None or spec.loader is None or not file.is_file():
        raise ConfigError(f"{file} is not a Python file: give --import the path of one.")
    sys.path.insert(0, str(file.absolute().parent))  # as for a program, which imports its modules
    loaded = getattr(sys.modules.get(spec.name), "__file__", None)
    if loaded and Path(loaded).resolve() == file.resolve():
        return  # an earlier file has imported it
    module = module_from_spec(spec)
    sys.modules.setdefault(spec.name, module)
    try:
        spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:
        raise ConfigError(
            f"{file} cannot be imported ({type(error).__name__}: {error}). Give --import a file "
            "that only registers your methods, and import that file in your program."
        ) from error
