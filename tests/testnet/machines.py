"""Machines for which tests plan fleets."""

from typing import Any

from testnet.machine import Machine


def a_machine(**values: Any) -> Machine:
    """Return a machine with every capability but no GPU, and with these changes."""
    able: dict[str, Any] = {
        "linux": True, "root": True, "cores": 64.0, "memory": 256 * 10**9, "why_no_namespaces": "",
        "why_no_limits": "", "why_no_engine": "", "rates": True, "netem": True, "queue": True,
        "shapes_containers": True, "ray": True, "engine_cores": 64.0,
        "engine_memory": 256 * 10**9, "congestion": ("reno", "cubic"), "own_congestion": "cubic",
    }  # fmt: skip
    return Machine(**{**able, **values})
