"""``python -m testnet plan``: shows what a fleet would start on this machine."""

from argparse import Namespace
from dataclasses import replace

from p2pfl_torrent.cli.command_output import STDOUT, check_writable, write_json
from p2pfl_torrent.runlog.view.display import create_console
from testnet import from_arguments
from testnet.plans import gpu, plan_table
from testnet.plans.description import own_topology, swarm_config
from testnet.plans.link_check import describe_needed_link

ONLY_THE_PROGRAM_KNOWS = (
    "Which link a site needs depends on the program's graph. `p2pfl-torrent topology CONFIG "
    "--import FILE --model-size MB` computes it."
)


def run(arguments: Namespace) -> int:
    """Print the plan, or write it as JSON."""
    check_writable(arguments.json)
    fleet = from_arguments.load_fleet(arguments)
    here = from_arguments.machine_for(fleet)
    if arguments.gpus is not None:
        here = replace(here, gpus=gpu.simulated_gpus(arguments.gpus))
    else:
        here = from_arguments.with_cluster(here, fleet)
    plan = from_arguments.make_plan(arguments, fleet, here)
    write_json(arguments.json, plan)
    if arguments.json != STDOUT:
        console = create_console()
        plan_table.show(plan, fleet, console)
        if arguments.model_size and own_topology(fleet):
            console.print(ONLY_THE_PROGRAM_KNOWS, markup=False, soft_wrap=True)
        elif arguments.model_size:
            sentence = describe_needed_link(plan, swarm_config(fleet, plan), arguments.model_size)
            console.print(sentence, markup=False, soft_wrap=True)
    return 0
