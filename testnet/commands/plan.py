"""``python -m testnet plan``: shows what a fleet would start on this machine."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import replace

from p2pfl_torrent.cli.command_output import STDOUT, check_writable, write_json
from p2pfl_torrent.progress.display import create_console
from testnet import from_arguments, machine
from testnet.plans import gpu, plan_table


def run(arguments: Namespace) -> int:
    """Print the plan, or write it as JSON."""
    check_writable(arguments.json)
    fleet = from_arguments.load_fleet(arguments)
    here = machine.inspect_machine()
    if arguments.gpus is not None:
        here = replace(here, gpus=gpu.simulated_gpus(arguments.gpus))
    plan = from_arguments.make_plan(arguments, fleet, here)
    write_json(arguments.json, plan)
    if arguments.json != STDOUT:
        plan_table.show(plan, fleet, create_console())
    return 0
