"""Finds out what this machine offers for tests with a Docker engine, or why it has none."""

import os
import subprocess

import pytest

from testnet.backends.container_links import ingress_devices
from testnet.engine import connect
from testnet.image import find
from testnet.testnet_errors import TestnetError


def _why_no_engine() -> str:
    try:
        connect().close()
    except TestnetError as error:
        return str(error)
    return ""


def _why_no_image() -> str:
    if NO_ENGINE:
        return NO_ENGINE
    client = connect()
    try:
        if find(client) is None:
            return "There is no image of this very code: run `python -m testnet image build`."
    finally:
        client.close()
    return ""


NO_ENGINE = _why_no_engine()
NO_IMAGE = _why_no_image()
needs_engine = pytest.mark.skipif(bool(NO_ENGINE), reason=NO_ENGINE)
needs_image = pytest.mark.skipif(bool(NO_IMAGE), reason=NO_IMAGE)
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="Only root may shape links from outside.")


def on_this_machine(run: str) -> dict[str, list[str]]:
    """List what exists of a run: containers, networks, devices, bridges' rules and processes."""

    def lines(*command: str) -> list[str]:
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
        return sorted(line for line in done.stdout.splitlines() if run in line)

    client = connect()
    try:
        return {
            "containers": sorted(one.name for one in client.containers.list(all=True)
                                 if run in one.name),
            "networks": sorted(one.name for one in client.networks.list() if run in one.name),
            "devices": ingress_devices(run),
            "rules": lines("iptables", "-w", "-S") if os.geteuid() == 0 else [],
            "processes": lines("ps", "eww", "-eo", "pid,args"),
        }  # fmt: skip
    finally:
        client.close()
