"""``doctor --gpu``: lets two small peers train on a device, and checks them against the CPU."""

import time
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import trio

from p2pfl_torrent.cli.machine_checks import CheckResult
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError, shorten
from p2pfl_torrent.learning.demo.rehearsal_site import (
    RehearsalSite,
    find_device,
    has_same_checksums,
)
from p2pfl_torrent.peer import AsyncPeer

ROUNDS, PEERS = 2, 2
TIME_LIMIT = 60.0  # seconds for one swarm
MEAN_TOLERANCE = 1e-6  # an exact average is rounded once, to float32
CPU_TOLERANCE = 2e-3  # a device adds in another order, and may multiply with fewer bits

_ADVICE = "Train on the CPU for now, and report this with the output of `p2pfl-torrent doctor`."


@dataclass(slots=True)
class _Record:
    """A site, and its weights before and after each exchange."""

    site: RehearsalSite
    trained: list[Any] = field(default_factory=list)
    merged: list[Any] = field(default_factory=list)


def rehearse(name: str) -> Iterator[CheckResult]:
    """Yield what two peers show on a device, or on this machine's GPU for "auto"."""
    try:
        device = find_device(name)
    except ConfigError as error:
        yield CheckResult("GPU rounds", "broken", str(error))
        return
    began = time.monotonic()
    try:
        records, reference = trio.run(_run_swarm, device), trio.run(_run_swarm, "cpu")
        are_checksums_right = has_same_checksums(device)
    except Exception as error:  # noqa: BLE001 - a device that we have never seen can raise anything
        yield CheckResult("GPU rounds", "broken", f"{_describe(error)}. {_ADVICE}")
        return
    text = f"{PEERS} peers trained {ROUNDS} rounds on {device}, in {time.monotonic() - began:.0f} s"
    if any(record.site.devices() != {device.partition(":")[0]} for record in records):
        yield CheckResult("GPU rounds", "broken", f"Tensors have left {device}. {_ADVICE}")
    else:
        yield CheckResult("GPU rounds", "works", text)
    samples = [record.site.samples for record in records]
    means = np.average([record.trained for record in records], axis=0, weights=samples)
    merged = np.array([record.merged for record in records])
    yield _compare("GPU averages", merged - means, MEAN_TOLERANCE, "the mean of the updates")
    on_cpu = np.array([record.merged for record in reference])
    yield _compare("GPU training", merged - on_cpu, CPU_TOLERANCE, "the same run on the CPU")
    if are_checksums_right:
        yield CheckResult("GPU checksums", "works", "frozen tensors have the same as on the CPU")
    else:
        problem = "They differ from the CPU's, so other sites would refuse equal frozen tensors."
        yield CheckResult("GPU checksums", "broken", f"{problem} {_ADVICE}")


def _compare(name: str, differences: Any, tolerance: float, expected: str) -> CheckResult:
    largest = float(np.abs(differences).max())
    if largest <= tolerance:
        return CheckResult(name, "works", f"the models are within {largest:.0e} of {expected}")
    return CheckResult(
        name, "broken", f"The models differ by {largest:.1e} from {expected}. {_ADVICE}"
    )


def _describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, trio.TooSlowError):
        return f"The peers did not finish within {TIME_LIMIT:g} s"
    return f"{type(error).__name__}: {shorten(str(error)).rstrip('.')}"


async def _run_swarm(device: str) -> list[_Record]:
    """Train on loopback, with temporary state directories."""
    records = [_Record(RehearsalSite(number, device)) for number in range(PEERS)]
    addresses: list[str] = []
    listens = trio.Event()

    def note(address: str) -> None:
        addresses.append(address)
        listens.set()

    with trio.fail_after(TIME_LIMIT):
        async with trio.open_nursery() as nursery:
            for record in records:
                config = PeerConfig.from_mapping({
                    "federate": {"client_num": PEERS, "total_round_num": ROUNDS},
                    "chunk": {"compression": "none"},  # layers may be lossy on a busy machine
                    "network": {"bootstrap": addresses[:1]},
                })  # fmt: skip
                site = record.site
                peer = AsyncPeer(config, site.model, gradients=site.gradients, on_address=note)
                nursery.start_soon(_take_part, peer, record)
                await listens.wait()
    return records


async def _take_part(peer: AsyncPeer, record: _Record) -> None:
    async with peer, aclosing(peer.rounds()) as rounds:
        async for _ in rounds:
            await trio.to_thread.run_sync(record.site.train)
            record.trained.append(record.site.weights())
            await peer.exchange(record.site.samples)
            record.merged.append(record.site.weights())
