"""``sweep --server``: computes what a fleet's training takes with a central server.

A swarm with exact averages and no deadline computes the same models as a server. Its run gives the
scores, the training times and the size of an update. The transfers are played afterwards.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import median

import msgspec

from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.runlog.history.round_costs import SERVER_FILE, RoundCosts, ServerCosts
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.wording import size
from testnet import profiles
from testnet.plans.description import CONFIGURED_BY, WEEK, Fleet
from testnet.plans.plan import VIRTUAL, LinkShape
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import DescriptionError
from testnet.virtual.central_rounds import Client, play_rounds
from testnet.virtual.congestion import simulated

# A program may set a deadline itself, so these keys move it out of reach.
EXACT_AVERAGES = {
    "federate.mode": "auto", "federate.quorum": 1.0, "federate.train_timeout": WEEK,
    "bittorrent.timeout": WEEK, "topology.type": "full", "topology.redraw": 0,
    "topology.custom_graph": {}, "chunk.compression": "none", "chunk.delta": False,
    "chunk.zstd_level": 0, "federate.importance_weighting": False,
}  # fmt: skip
ONLY_FOR_SWARMS = (
    *EXACT_AVERAGES, "topology.", "bittorrent.", "network.", "federate.fragment_share",
    "federate.collect_share", "federate.max_staleness", "chunk.num_chunks", "chunk.architecture",
    "chunk.block_size", "chunk.importance_", "chunk.progressive_share", "chunk.topk_share",
)  # fmt: skip
"""The beginnings of the keys that mean nothing to a server."""

SUPPORTED_VALUES = {
    "federate.overlap": ("False",), "federate.secure_sums": ("False",),
    "federate.sample": ("0", "0.0", "1", "1.0"), "bittorrent.enable": ("True",),
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class ServerPlan:
    """The device whose link the server has, that link, the clients' links, and their TCP."""

    device: str
    link: LinkShape
    clients: tuple[LinkShape, ...]
    congestion: str


def matters_to_server(name: str) -> bool:
    """Return whether a name of ``--vary`` or ``--set`` can change the server's figures."""
    return not (PLAIN_NAMES | CONFIGURED_BY).get(name, name).startswith(ONLY_FOR_SWARMS)


def plan_server(fleet: Fleet, device: str) -> ServerPlan:
    """Plan a server with the link of a device; with "", it has the fleet's best link.

    Raises:
        DescriptionError: the device is unknown, or the fleet cannot be played with a server.
    """
    if fleet.backend != VIRTUAL:
        raise DescriptionError("--server is computed on simulated links: add --backend virtual.")
    if fleet.peers < 2:
        raise DescriptionError(
            "--server needs updates to average: give the fleet two peers or more."
        )
    if fleet.faults:
        raise _unsupported("faults")
    _check_settings(fleet.workload.given_keys(1))
    used = [fleet.device(number) for number in range(1, fleet.peers + 1)]
    device = device or min(used, key=lambda name: _slowness(fleet.profiles[name].link))
    link = profiles.look_up(device, fleet.profiles, f"--server {device}").link
    congestion = simulated(fleet.congestion)
    if not fleet.network_simulation:
        return ServerPlan(device, LinkShape(), (LinkShape(),) * fleet.peers, congestion)
    return ServerPlan(device, link, tuple(fleet.profiles[name].link for name in used), congestion)


def with_exact_averages(fleet: Fleet) -> Fleet:
    """Return the fleet whose run gives the server's scores. It is the same for all graphs."""
    workload = fleet.workload
    settings = {
        key: value
        for key, value in workload.settings.items()
        if matters_to_server(key) or any(f"{{{key}}}" in word for word in workload.arguments)
    }
    workload = replace(
        workload,
        settings={**settings, **EXACT_AVERAGES},
        fleet_keys={k: value for k, value in workload.fleet_keys.items() if matters_to_server(k)},
    )
    return replace(fleet, workload=workload, topology="full", connections=1, deadline=WEEK)


def write_server_costs(directory: RunDir, server: ServerPlan, seed: int) -> None:
    """Play the server's transfers for a finished run, and store the result in its directory.

    Raises:
        DescriptionError: the program has done something that cannot be played with a server.
    """
    run = load_run(directory.path)
    _check_run(run)
    peers = list(run.peers.values())
    numbers = sorted(peers[0].rounds)
    clients = [
        Client(link, [peer.rounds[number].training_seconds for number in numbers])
        for link, peer in zip(server.clients, peers, strict=True)
    ]
    update = max(peer.transfers.update_bytes for peer in peers)
    sends_start = peers[0].joined.settings.get("federate.start_weights") != "same"
    ends = play_rounds(
        server.link, clients, update, seed, sends_start=sends_start, congestion=server.congestion
    )
    start_bytes = len(peers) * update if sends_start else 0
    rounds = {}
    for number, times in zip(numbers, ends, strict=True):
        received = 2 * number * len(peers) * update
        rounds[number] = RoundCosts(round(median(times), 3), received, start_bytes + received)
    aggregator = peers[0].joined.settings.get("federate.aggregator", "fedavg")
    method = (
        "The server is computed. Its scores and training times are those of a swarm with exact "
        f"averages ({aggregator}) and no deadline. In each round, every device uploads "
        f"{size(update)} without compression, and downloads the average once all updates have "
        "arrived. These transfers are played on the same simulated links, with the congestion "
        f"control {server.congestion}. The server is an extra machine with the link of "
        f"{server.device}. Only weights count as its bytes, and encryption and averaging take no "
        "time."
    )
    encoded = msgspec.json.encode(ServerCosts(method, rounds))
    directory.write(directory.path / SERVER_FILE, msgspec.json.format(encoded))


def _slowness(link: LinkShape) -> tuple[float, float, float]:
    """Order links by the time to receive and send a bit, and then by their delay and loss."""
    return 1 / (link.up or math.inf) + 1 / (link.down or math.inf), link.delay, link.loss


def _check_settings(settings: Mapping[str, object]) -> None:
    for key, supported in SUPPORTED_VALUES.items():
        if key in settings and str(settings[key]) not in supported:
            raise _unsupported(f"{key}: {str(settings[key]).lower()}")


def _check_run(run: RunHistory) -> None:
    for peer in run.peers.values():
        _check_settings(peer.joined.settings)  # only now are the program's own settings known
    counts = {
        len(each.reports[label].counted) if label in each.reports else 0
        for each in run.rounds()
        for label in run.peers
    }
    if counts != {len(run.peers)}:
        raise _unsupported("devices that miss rounds or have no data")


def _unsupported(what: str) -> DescriptionError:
    return DescriptionError(
        f"--server cannot represent {what}, since its server waits for every device's plain update "
        "in each round: run this sweep without --server."
    )
