"""Describes what defines a run, so that ``p2pfl-torrent report`` can tell runs apart."""

import hashlib
import shlex
from dataclasses import asdict
from pathlib import Path

from testnet import units
from testnet.plans.description import Fleet, is_key
from testnet.plans.plan import Plan
from testnet.programs.peer_files import without_replaced
from testnet.programs.program_sources import program_source

FORMATS = {
    "up": units.rate, "down": units.rate, "delay": units.time, "loss": units.percent,
    "memory": units.size, "disk": units.size, "step_time": units.time, "round_time": units.time,
}  # fmt: skip


def describe_settings(fleet: Fleet, plan: Plan) -> dict[str, str]:
    """Return the given keys, the program, the devices and the faults as text, without the seed."""
    workload = fleet.workload
    keys = {**workload.fleet_keys, **workload.file_keys(0), **workload.settings}
    found = {
        key: value for key, value in without_replaced(keys).items() if not key.startswith("swarm.")
    }
    found.update(backend=plan.backend, network_simulation=fleet.network_simulation)
    found["congestion"] = fleet.congestion
    if plan.is_virtual:
        found["step_time"] = units.time(fleet.step_time)
        found["round_time"] = units.time(fleet.round_time)
        found["real_clock"] = ", ".join(fleet.real_clock)
    if workload.program:
        found["program"] = shlex.join([Path(workload.program).name, *workload.arguments])
        found["program hash"] = hashlib.sha256(program_source(workload.program)).hexdigest()[:6]
    for device, count in fleet.devices:
        found[f"devices.{device}"] = count
        for key, value in asdict(fleet.profiles[device]).items():
            if value or (key.endswith("_time") and value is not None):
                found[f"profiles.{device}.{key}"] = FORMATS[key](value) if key in FORMATS else value
    faults = (" ".join(f"{key} {value}" for key, value in each.items()) for each in fleet.faults)
    found["faults"] = "; ".join(faults) or "none"
    for name, text in workload.placeholders.items():
        if not is_key(name):
            found[f"{{{name}}}" if name in found else name] = text
    return {
        key: str(value).lower() if isinstance(value, bool | None) else str(value)
        for key, value in found.items()
        if value != ""
    }
