"""Creates the back end that a plan names."""

from collections.abc import Callable, Mapping
from pathlib import Path

from p2pfl_torrent.extras import EXTRAS, install_command
from testnet.backends import Backend
from testnet.plans.plan import Plan
from testnet.testnet_errors import Unavailable


def open_backend(plan: Plan, run_dir: Path) -> Backend:
    """Return the back end of a plan, also for runs that another process has built.

    Raises:
        Unavailable: this machine lacks something that it needs.
    """
    if plan.backend not in BACKEND_FACTORIES:
        known = ", ".join(BACKEND_FACTORIES)
        raise Unavailable(f"There is no back end {plan.backend!r}: use one of {known}.")
    try:
        return BACKEND_FACTORIES[plan.backend](plan, run_dir)
    except ImportError as error:
        if plan.backend not in EXTRAS:
            raise
        raise Unavailable(
            f"The back end {plan.backend} needs {error.name}: {install_command(plan.backend)}."
        ) from error


def _process(plan: Plan, run_dir: Path) -> Backend:
    from testnet.backends.plain_processes import ProcessBackend

    return ProcessBackend(plan, run_dir)


def _netns(plan: Plan, run_dir: Path) -> Backend:
    from testnet.backends.netns import NetnsBackend

    return NetnsBackend(plan, run_dir)


def _docker(plan: Plan, run_dir: Path) -> Backend:
    from testnet.backends.docker import DockerBackend

    return DockerBackend(plan, run_dir)


def _ray(plan: Plan, run_dir: Path) -> Backend:
    from testnet.backends.ray import RayBackend

    return RayBackend(plan, run_dir)


def _virtual(plan: Plan, run_dir: Path) -> Backend:
    from testnet.backends.virtual import VirtualBackend

    return VirtualBackend(plan, run_dir)


BACKEND_FACTORIES: Mapping[str, Callable[[Plan, Path], Backend]] = {
    "process": _process,
    "netns": _netns,
    "docker": _docker,
    "ray": _ray,
    "virtual": _virtual,
}
"""Each imports its module when it is called: docker and ray need packages that are extras."""
