"""The entry point of ``p2pfl-torrent``: parses the arguments and runs the command."""

import gc
import signal
import sys
import threading
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import FrameType

from p2pfl_torrent.cli.arguments import parse_arguments
from p2pfl_torrent.cli.exit_status import FAILURE, INTERRUPTED, run_command
from p2pfl_torrent.cli.exit_with_parent import exit_with_parent
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.system import abnormal_end

UNKNOWN_METHOD = "register it"  # the errors about the names of all three kinds contain this


def _load_command(name: str) -> Callable[[Namespace], int]:
    """Import a command's module and return its function; the others are not imported."""
    if name == "bootstrap":
        from p2pfl_torrent.cli.commands.bootstrap_command import run
    elif name == "join":
        from p2pfl_torrent.cli.commands.join_command import run
    elif name == "run":
        from p2pfl_torrent.cli.commands.run_command import run
    elif name == "watch":
        from p2pfl_torrent.cli.commands.watch_command import run
    elif name in ("id", "keys"):
        from p2pfl_torrent.cli.commands.invite_command import show_id as run
    elif name == "invite":
        from p2pfl_torrent.cli.commands.invite_command import run
    elif name == "next":
        from p2pfl_torrent.cli.commands.next_command import run
    elif name == "init":
        from p2pfl_torrent.cli.commands.init_command import run
    elif name == "topology":
        from p2pfl_torrent.cli.commands.topology_command import run
    elif name == "doctor":
        from p2pfl_torrent.cli.commands.doctor_command import run
    elif name == "completion":
        return _print_completion
    elif name == "export":
        from p2pfl_torrent.cli.commands.export_command import run
    elif name == "verify":
        from p2pfl_torrent.cli.commands.verify_command import run
    elif name == "report":
        from p2pfl_torrent.cli.commands.report_command import run
    else:
        from p2pfl_torrent.cli.commands.demo_command import run
    return run


def _run(arguments: Namespace) -> int:
    command = _load_command(arguments.command)
    return run_with_imports(command, arguments) if "imports" in arguments else command(arguments)


def _print_completion(arguments: Namespace) -> int:
    """Print a shell script that completes commands with Tab."""
    import argcomplete

    print(argcomplete.shellcode(["p2pfl-torrent"], shell=arguments.shell))
    return 0


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``p2pfl-torrent`` with these arguments (by default the process's own).

    Returns:
        0 for success, 1 for a failure, explained in one sentence on stderr, 2 for wrong
        arguments, 130 after Ctrl-C or SIGTERM.
    """
    try:
        arguments = parse_arguments(argv)
    except SystemExit as end:  # argparse has already printed the help or the error
        return end.code if isinstance(end.code, int) else FAILURE
    try:
        with _interruptible(exits_after=argv is None):
            exit_with_parent()
            return run_command("p2pfl-torrent", lambda: _run(arguments), debug=arguments.debug)
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        if argv is None:  # at its exit, Python would search torch for garbage for almost a second
            gc.freeze()
        else:  # the calling program goes on
            abnormal_end.has_happened.clear()


@contextmanager
def _interruptible(*, exits_after: bool) -> Iterator[None]:
    """Raise KeyboardInterrupt in the block on Ctrl-C and on SIGTERM, so that it can clean up.

    Args:
        exits_after: whether the process exits after the block. Both signals are then ignored, as
            they would only add a traceback from the interpreter's shutdown.
    """
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread may set handlers
        return
    before = signal.getsignal(signal.SIGINT), signal.signal(signal.SIGTERM, _forward_as_sigint)
    if before[0] is signal.SIG_IGN:  # set by shells without job control for a background command
        signal.signal(signal.SIGINT, signal.default_int_handler)
    after = (signal.SIG_IGN, signal.SIG_IGN) if exits_after else before
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, after[0])
        signal.signal(signal.SIGTERM, after[1])


def _forward_as_sigint(number: int, frame: FrameType | None) -> None:
    # Pass it on as SIGINT instead of raising here: trio handles SIGINT, and interrupts its tasks
    # only where that is safe.
    abnormal_end.has_happened.set()
    signal.raise_signal(signal.SIGINT)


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
