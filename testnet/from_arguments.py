"""Loads the fleet and the run's name that a command line asks for."""

from __future__ import annotations

from argparse import Namespace

from p2pfl_torrent.core.errors import quoted
from testnet.plans import description
from testnet.plans.description import Fleet
from testnet.runs.run_directory import NAME
from testnet.testnet_errors import DescriptionError


def load_fleet(arguments: Namespace) -> Fleet:
    """Load the fleet's file and apply the values of the command line.

    Raises:
        DescriptionError: the file or a value is wrong.
    """
    return description.load(
        arguments.fleet,
        peers=arguments.clients,
        rounds=arguments.rounds,
        topology=arguments.topology,
        backend=getattr(arguments, "backend", None),
    )


def run_name(arguments: Namespace, loaded: Fleet) -> str:
    """Return the run's name: ``--name``, or the fleet's name.

    Raises:
        DescriptionError: the name has forbidden characters or is too long.
    """
    given = arguments.name or loaded.name
    if NAME.fullmatch(given) is None:
        raise DescriptionError(
            f"--name is {quoted(given)}: take up to 40 letters, digits, '-' and '_', and begin "
            "with a letter or digit."
        )
    return str(given)
