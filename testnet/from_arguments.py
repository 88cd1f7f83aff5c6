"""Loads the fleet, the run's name and the plan that a command line asks for."""

from argparse import Namespace
from dataclasses import fields, replace
from typing import Any

import yaml

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.yaml_file import parse_yaml
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.system.processes import RUNS_TESTNETS
from testnet import machine as machines
from testnet import ray_cluster
from testnet.faults import fault_checks
from testnet.machine import Machine
from testnet.plans import description, graph_checks, planning
from testnet.plans.description import Fleet
from testnet.plans.plan import VIRTUAL, Plan
from testnet.programs import inputs
from testnet.programs.workload import DATA_KEY, PLACEHOLDER, checked_keys, read_workload
from testnet.runs.run_directory import NAME
from testnet.testnet_errors import BackendError, DescriptionError, Unavailable

SECTIONS = frozenset(section.name for section in fields(PeerConfig))


def load_fleet(arguments: Namespace) -> Fleet:
    """Load the fleet's file, the program and its files, and apply the values of the command line.

    Raises:
        P2PFLError: a file or a value is wrong.
    """
    options = ("rounds", "topology", "backend", "seed", "start_timeout")
    changes: dict[str, Any] = {name: getattr(arguments, name, None) for name in options}
    changes["peers"] = arguments.clients
    settings: dict[str, Any] = {DATA_KEY: arguments.data} if arguments.data else {}
    placeholders = _placeholders(arguments)
    for key, text in arguments.settings:
        if description.is_key(key):
            changes[key] = _parse_value(key, text)
        elif key not in placeholders:
            settings[key] = _parse_value(key, text)
            _check_name(key, settings[key])
    workload = read_workload(
        arguments.files, arguments.program_arguments, settings, arguments.config
    )
    workload = replace(workload, placeholders=placeholders)
    fleet = description.load(arguments.fleet, workload, **changes)
    packages = description.checked_packages([*fleet.packages, *arguments.packages])
    wants_rehearsal_keys = getattr(arguments, "rehearsal_keys", False)
    return replace(fleet, packages=packages, wants_rehearsal_keys=wants_rehearsal_keys)


def machine_for(fleet: Fleet, known: Machine | None = None) -> Machine:
    """Inspect this machine as far as a fleet needs it, unless what is known suffices.

    Raises:
        Unavailable: the fleet needs Linux.
    """
    if fleet.backend == VIRTUAL:
        return known or machines.inspect_resources()
    if not RUNS_TESTNETS:
        raise Unavailable("Only virtual fleets run on this system: add --backend virtual.")
    is_complete = known is not None and known.why_no_namespaces != machines.NOT_TRIED
    machine = known if known and is_complete else machines.inspect_machine()
    may_use_docker = fleet.backend == "docker" or (not fleet.backend and machine.why_no_namespaces)
    return machines.with_engine(machine) if may_use_docker else machine


def with_cluster(machine: Machine, fleet: Fleet) -> Machine:
    """Add the machines of the Ray cluster that the fleet is to use, unless that was done before."""
    is_known = machine.cluster or machine.why_no_cluster
    if is_known or fleet.backend != "ray" or not machine.ray:
        return machine
    try:
        return replace(machine, cluster=ray_cluster.inspect_cluster())
    except BackendError as error:
        return replace(machine, why_no_cluster=str(error))


def make_plan(arguments: Namespace, fleet: Fleet, machine: Machine) -> Plan:
    """Plan the fleet for a machine, and find mistakes before anything is built.

    Raises:
        TestnetError: the name, a fault or a path is wrong.
    """
    plan = planning.plan(fleet, machine, run_name(arguments, fleet))
    plan = replace(
        plan, not_enforced=(*plan.not_enforced, *graph_checks.find_graph_problems(fleet))
    )
    return inputs.with_mounts(fault_checks.add_fault_problems(fleet, plan, machine), fleet.workload)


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


def _placeholders(arguments: Namespace) -> dict[str, str]:
    """Return the given values that have a placeholder, except for keys of the configuration."""
    texts = [*arguments.program_arguments, arguments.data or ""]
    names = {name for text in texts for name in PLACEHOLDER.findall(text)} - {
        "part",
        "peer",
        "seed",
    }
    return {
        key: text for key, text in arguments.settings if key in names and not _is_in_section(key)
    }


def _is_in_section(key: str) -> bool:
    section, dot, _ = key.partition(".")
    return bool(dot) and section in SECTIONS


def _check_name(key: str, value: object) -> None:
    """Raise DescriptionError for an unknown name that may be meant for the program."""
    if "." in key or key in SECTIONS:
        return
    try:
        checked_keys({key: value})
    except ConfigError as error:
        raise DescriptionError(
            f"{error} If it is a flag of your program, write {{{key}}} in its arguments after --."
        ) from error


def _parse_value(key: str, text: str) -> object:
    """Return a list or table that is written as in YAML; any other value stays text."""
    if not (text.startswith("[") or (text.startswith("{") and ":" in text)):
        return text
    try:
        return parse_yaml(text)
    except yaml.YAMLError as error:
        raise DescriptionError(
            f"{key} is {quoted(text)}: write a list as [a, b], and a table as {{a: 1, b: 2}}."
        ) from error
