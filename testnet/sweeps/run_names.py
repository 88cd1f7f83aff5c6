"""Names the runs of a sweep by a hash of all that defines them.

So the same command finds the runs that have finished, also after values or seeds were added. What
is hashed must stay as it is, or sweeps that an earlier version has begun would start again.
"""

import hashlib
from dataclasses import replace
from pathlib import Path

from p2pfl_torrent.runlog.fleet_files import runs_root
from p2pfl_torrent.runlog.run_origin import read_origin
from testnet.plans.description import Fleet
from testnet.plans.plan import VIRTUAL
from testnet.programs.program_sources import program_source
from testnet.runs.origin import directory_id

LATER_PROFILES = ("institution",)
NAME_LENGTH = 31  # of the sweep's name in that of a run, which has up to 40 characters


def run_name(sweep: str, fleet: Fleet, role: str = "") -> str:
    """Return the name of a fleet's run. ``role`` tells baselines of equal fleets apart."""
    prefix = sweep[:NAME_LENGTH]
    name = f"{prefix}-{fingerprint(fleet, role)}"
    origin = read_origin(runs_root() / name)
    if origin is not None and origin.directory != directory_id(fleet.workload):
        # A copy of the study in another folder may read other data.
        return f"{prefix}-{fingerprint(fleet, role + fleet.workload.directory)}"
    return name


def fingerprint(fleet: Fleet, role: str = "") -> str:
    """Return a fleet's hash. With virtual keys, it is the same in every user's folder."""
    workload = fleet.workload
    program = program_source(workload.program) if workload.program else b""
    # A profile that the package has gained must not rename the runs of sweeps that have begun.
    unused = set(LATER_PROFILES).difference(name for name, _ in fleet.devices)
    fleet = replace(
        fleet, profiles={k: each for k, each in fleet.profiles.items() if k not in unused}
    )
    text = repr(replace(fleet, start_timeout=0.0, tolerance=0.0))  # these do not change a result
    if fleet.has_virtual_keys:
        text = f"virtual keys {_with_relative_paths(text, Path(workload.directory))}"
    text += role
    if fleet.backend == VIRTUAL:
        of_devices = [(each.step_time, each.round_time) for each in fleet.profiles.values()]
        text += repr([(fleet.step_time, fleet.round_time), *of_devices, *fleet.real_clock])
        if fleet.congestion == "cubic":
            text += "simulated"  # earlier versions have accepted it, and simulated bbr
    if workload.placeholders:
        text += repr(sorted(workload.placeholders.items()))
    return hashlib.sha256(text.encode(errors="replace") + program).hexdigest()[:8]


def _with_relative_paths(text: str, directory: Path) -> str:
    for levels_up, folder in enumerate([directory, *directory.parents][:-1]):
        text = text.replace(str(folder), f"<{levels_up} up>")
    return text
