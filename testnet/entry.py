"""Parses the command line and runs a command. Ctrl-C and SIGTERM end it in order."""

import signal
from argparse import Namespace
from collections.abc import Sequence
from importlib import import_module
from types import FrameType

from p2pfl_torrent.cli.exit_status import FAILURE, INTERRUPTED, print_error, run_command
from p2pfl_torrent.system.processes import RUNS_VIRTUAL_FLEETS
from testnet.arguments import parse
from testnet.network.command import add_system_tools


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``python -m testnet`` with these arguments, by default those of the process.

    Returns:
        0 for success, 1 after printing an error, 2 for wrong arguments, 130 after Ctrl-C or
        SIGTERM.
    """
    try:
        arguments = parse(argv)
    except SystemExit as ending:  # argparse has printed help or an error
        return ending.code if isinstance(ending.code, int) else FAILURE
    if not RUNS_VIRTUAL_FLEETS:
        print_error(
            "testnet",
            "It needs Linux, or macOS for virtual fleets, since Windows cannot fork a process: run "
            "it in WSL, or use `p2pfl-torrent demo` here.",
        )
        return FAILURE
    add_system_tools()
    before = signal.signal(signal.SIGTERM, interrupt)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as in shells' background jobs
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return run_command("testnet", lambda: _run(arguments), debug=arguments.debug)
    except KeyboardInterrupt:
        print_error("testnet", "interrupted")
        return INTERRUPTED
    finally:
        signal.signal(signal.SIGTERM, before)


def _run(arguments: Namespace) -> int:
    # Imported only now, so that help appears at once.
    code: int = import_module(f"testnet.commands.{arguments.command}").run(arguments)
    return code


def interrupt(number: int, frame: FrameType | None) -> None:
    """Handle a signal like Ctrl-C."""
    raise KeyboardInterrupt
