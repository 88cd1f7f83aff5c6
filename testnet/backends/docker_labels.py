"""Finds and removes a run's containers and networks by their label, without its directory."""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from testnet.backends.container_links import ingress_devices
from testnet.backends.container_queue import remove_rules
from testnet.backends.containers import RUN_LABEL
from testnet.engine import connect, engine_errors
from testnet.network.command import batch
from testnet.processes import process_tags

AT_ONCE = 8  # containers that are started, stopped or removed in parallel
GONE = 404
NOT_RUNNING = 409


def run_filter(run: str) -> dict[str, str]:
    """Return the engine's filter for a run."""
    return {"label": f"{RUN_LABEL}={run}"}


def runs() -> list[str]:
    """Return the keys of all runs that have containers or networks.

    Raises:
        Unavailable: no engine answers.
    """
    client = connect()
    try:
        with engine_errors("The engine does not list its containers"):
            filters = {"label": RUN_LABEL}
            listed = client.containers.list(all=True, ignore_removed=True, filters=filters)
            found = {one.labels[RUN_LABEL] for one in listed}
            for network in client.networks.list(filters=filters):
                found.add(network.attrs["Labels"][RUN_LABEL])
    finally:
        client.close()
    return sorted(found)


def remove_run(run: str) -> None:
    """Connect to the engine and remove a run; see ``remove``.

    Raises:
        Unavailable: no engine answers.
        BackendError: something cannot be removed.
    """
    client = connect()
    try:
        remove(client, run)
    finally:
        client.close()


def remove(client: Any, run: str) -> None:
    """Remove a run's containers, devices, networks, iptables rules and processes, in any state."""
    with engine_errors(f"Run {run} cannot be removed"):
        listed = client.containers.list(all=True, ignore_removed=True, filters=run_filter(run))
        for_each_parallel(
            lambda one: ignore_if_done(lambda: one.remove(force=True, v=True)), listed
        )
        # Before the network, by which a run is found again if this is interrupted.
        batch("ip", (), [f"link delete {name}" for name in ingress_devices(run)])
        for network in client.networks.list(filters=run_filter(run)):
            ignore_if_done(network.remove)
    remove_rules(run)
    process_tags.kill_processes(run)


def for_each_parallel(do: Callable[[Any], None], what: Iterable[Any]) -> None:
    """Call a function for each item in parallel. All are tried before the first error is raised."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        futures = [pool.submit(do, one) for one in what]
    for future in futures:
        future.result()


def ignore_if_done(do: Callable[[], object]) -> None:
    """Call a function, and ignore errors because it was done before: ended, or removed."""
    import docker

    try:
        do()
    except docker.errors.APIError as error:
        if error.status_code not in (GONE, NOT_RUNNING):
            raise
