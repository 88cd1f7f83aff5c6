"""Records state and run directories of small swarms, with which tests check later versions.

python scripts/record_swarms.py FOLDER          # writes plain.tar.xz, invited.tar.xz and so on
python scripts/record_swarms.py FOLDER plain    # writes this one only

Each archive contains ``swarm.yaml``, the configuration that all peers share, and for each peer
``1/state``, ``1/run`` and, in a closed swarm, ``1/invitation``; the archives of ``FLEETS`` contain
run directories of the testnet. The script uses public names only: to record what an earlier version
writes, run it with that version in ``PYTHONPATH``.
"""

import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import trio
import yaml
from torch import nn

from p2pfl_torrent import (
    AsyncPeer,
    ChunkReceived,
    GradientStats,
    PeerConfig,
    RoundReport,
    Scaffold,
)

PATIENCE = 60.0  # seconds; the machine may be busy
RECORDED_ROUNDS = 3
TOTAL_ROUNDS = 6
DAYS = 36_500  # validity of the invitations, so that the tests do not expire
SLOW_RATE = 2000  # bytes per second

peer_number: ContextVar[int] = ContextVar("peer_number")

Sections = Mapping[str, Mapping[str, Any]]
BeforeExchange = Callable[[AsyncPeer, int], Awaitable[None]]
"""Called after the first peer has trained a round, with the peer and the round."""


def merged(*layers: Sections) -> dict[str, dict[str, Any]]:
    """Merge configuration sections; later keys replace earlier ones."""
    result: dict[str, dict[str, Any]] = {}
    for layer in layers:
        for name, keys in layer.items():
            result.setdefault(name, {}).update(keys)
    return result


COMMON: Sections = {
    "federate": {
        "mode": "swarm",
        "client_num": 2,
        "total_round_num": TOTAL_ROUNDS,
        "join_timeout": PATIENCE,
    },
    "bittorrent": {"timeout": PATIENCE},
    "chunk": {"block_size": 1024},
}
SECURE: Sections = {
    "federate": {"mode": "reduce", "secure_sums": True, "client_num": 3},
    "topology": {"type": "full"},
    "security": {"admission": "allowlist"},
}
NOISE: Sections = {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}
LAYERS: Sections = {  # on loopback, only a share makes peers send layers
    "federate": {"mode": "auto", "client_num": 3},
    "chunk": {"progressive_share": 0.03},
}
CORRECTED: Sections = {
    "federate": {"mode": "auto", "client_num": 3, "drift_correction": "auto"},
    "chunk": {"norm_policy": "auto"},
}
ADAM: Sections = {
    "federate": {"mode": "auto", "client_num": 3, "adam_correction": "on"},
    "bittorrent": {"timeout": None},
}
MESH: Sections = {
    **LAYERS,
    "federate": {"mode": "auto", "client_num": 5},
    "topology": {"type": "mesh", "connections": 2},
}
CUT_MESH: Sections = {
    **MESH,
    "bittorrent": {"timeout": 10},
    "chunk": {"progressive_share": 0.25},
}
"""Recorded as ``cut-mesh``: the first peer misses updates in round 2, and rebases in round 3."""

LARGE: Sections = {"swarm": {"name": "large"}, "chunk": {"block_size": 65_536}}
"""A swarm of this name has a model of 150 kB, whose cut depends on the mode and the members."""

COARSE: Sections = merged(LAYERS, LARGE, {"federate": {"client_num": 10}})
"""In the mode ``reduce``, only a swarm of seven or more members gets the coarse cut."""

COMPARED: Sections = {"swarm": {"name": "compared"}, "federate": {"mode": "auto"}}
"""A swarm of this name has a frozen tensor, and its peers pass ``SAME``."""

SAME = {
    "classes": ["benign", "malignant"],
    "columns": [f"Größe {number}" for number in range(40)],
    "scales": torch.arange(40) / 4,
    "vocabulary": {f"word{number}": number for number in range(300)},
}
"""All values but the first are so long that the genesis has only their hashes."""

BFLOAT16: Sections = {"swarm": {"name": "bfloat16"}, "federate": {"mode": "auto", "client_num": 3}}
"""A swarm of this name has weights in bfloat16, and its archive has the file ``CONTINUED``."""

CONTINUED = "continued.safetensors"
"""The last round's checkpoint, if the version that has recorded a swarm also continues it."""

SWARMS: Mapping[str, Sections] = {
    "plain": {"federate": {"client_num": 3}},
    "invited": {"security": {"admission": "invitation"}},
    "topk": {"chunk": {"compression": "topk", "delta": True}},
    "fedadam": {"federate": {"aggregator": "fedadam"}},
    "scaffold": {
        "federate": {"aggregator": "scaffold"},
        "chunk": {"importance_method": "magnitude"},
    },
    "reduce": {"federate": {"mode": "reduce"}, "topology": {"type": "full"}},
    "killed-reduce": {"federate": {"mode": "reduce"}, "topology": {"type": "full"}},
    "reduce-fedadam": {
        "federate": {"mode": "reduce", "aggregator": "fedadam"},
        "topology": {"type": "full"},
    },
    "groups": {
        "federate": {"mode": "reduce", "client_num": 4},
        "topology": {"type": "groups", "group_size": 2},
    },
    "secure-sums": SECURE,
    "noise": NOISE,
    "secure-noise": {**SECURE, **NOISE},
    "killed": {},
    "killed-scaffold": {"federate": {"aggregator": "scaffold"}},
    "killed-int8": {"chunk": {"compression": "int8"}},
    "auto": {"federate": {"mode": "auto", "client_num": 3}},
    "auto-layers": LAYERS,
    "killed-auto-layers": LAYERS,
    "groups-layers": {
        **LAYERS,
        "federate": {"mode": "auto", "client_num": 4},
        "topology": {"group_size": 2},
    },
    "swarm-layers": {"chunk": {"compression": "progressive", **LAYERS["chunk"]}},
    "killed-swarm-layers": {"chunk": {"compression": "progressive", **LAYERS["chunk"]}},
    "mesh-layers": MESH,
    "killed-mesh-layers": MESH,
    "large-reduce": merged(LAYERS, LARGE),
    "killed-large-reduce": merged(LAYERS, LARGE),
    "killed-coarse-reduce": COARSE,
    "large-mesh": merged(MESH, LARGE),
    "killed-large-mesh": merged(MESH, LARGE),
    "killed-compared": COMPARED,
    "corrected": CORRECTED,
    "killed-corrected": CORRECTED,
    "secure-corrected": {
        **CORRECTED,
        **SECURE,
        "federate": {**CORRECTED["federate"], **SECURE["federate"]},
    },
    "killed-adam": ADAM,
    "killed-bfloat16": BFLOAT16,
    "bfloat16-layers": merged(BFLOAT16, LAYERS),
    "bfloat16-nesterov": merged(BFLOAT16, {"federate": {"aggregator": "nesterov"}}),
    "bfloat16-uncompressed": merged(BFLOAT16, {"chunk": {"compression": "none"}}),
    "bfloat16-secure": merged(BFLOAT16, SECURE),
}


FLEET = """\
name = "fleet"
backend = "process"
rounds = 4
network_simulation = false
devices = {edge_server = 2, raspberry_pi = 1}

[[faults]]
action = "freeze"
peers = "peer-2"
round = 2
for = 1

[[faults]]
action = "kill"
peers = "peer-3"
round = 3
"""
VIRTUAL_FLEET = """\
name = "fleet"
backend = "virtual"
rounds = 2
devices = {edge_server = 1, raspberry_pi = 1}
"""
SWEEP = ("sweep", "--seeds=1", "--vary=chunk.compression=none,int8")
FLEETS = {
    "fleet": (FLEET, ("up",)),
    "virtual-fleet": (VIRTUAL_FLEET, ("up",)),
    "sweep": (VIRTUAL_FLEET, SWEEP),
}
"""The text of ``fleet.toml`` and the testnet's arguments, by the name of the archive."""


def small_model(*, has_buffers: bool, is_large: bool = False) -> nn.Sequential:
    """Return a model whose equal weights compress very well.

    Args:
        has_buffers: whether to add a layer with buffers, which are not trained.
        is_large: whether the model has 150 kB. Otherwise it has 32 kB, in four chunks.
    """
    width = 296 if is_large else 64
    layer = nn.Linear(128, width, bias=False)
    nn.init.zeros_(layer.weight)
    return nn.Sequential(layer, nn.BatchNorm1d(width)) if has_buffers else nn.Sequential(layer)


def train(model: nn.Sequential, optimizer: torch.optim.Optimizer, step: int) -> None:
    """Change all weights by ``step``, and update the buffers."""
    optimizer.zero_grad()
    with torch.no_grad():
        model(torch.full((4, 128), float(step)))
    for weights in model.parameters():
        weights.grad = torch.full_like(weights, step)
    optimizer.step()


def train_unevenly(model: nn.Sequential, step: int) -> None:
    """Change the weights by differing amounts, so that their averages must be rounded."""
    for weights in model.parameters():
        places = torch.arange(weights.numel()).reshape(weights.shape)
        change = ((places * step) % 97 - 40) * 37 / 4096
        weights.data.copy_(weights.data.float() + change)


async def run_swarm(
    folder: Path, until: int, before_exchange: BeforeExchange | None = None, *, trains: bool = True
) -> list[list[RoundReport]]:
    """Run all peers of a folder until the end of round ``until``, and return each one's reports.

    Peers that have a state directory continue from it. Without ``trains``, their updates change
    nothing.
    """
    shared = yaml.safe_load((folder / "swarm.yaml").read_text(encoding="utf-8"))
    count = shared["federate"]["client_num"]
    reports: list[list[RoundReport]] = [[] for _ in range(count)]
    addresses: list[str] = []
    listens = trio.Event()
    has_begun = [trio.Event() for _ in range(count)]

    def on_address(address: str) -> None:
        addresses.append(address)
        listens.set()

    async def take_part(number: int) -> None:
        peer_number.set(number)
        place = folder / str(number)
        storage = {"state_dir": str(place / "state"), "run_dir": str(place / "run")}
        own: dict[str, dict[str, Any]] = {"storage": storage, "network": {"bootstrap": addresses}}
        if (place / "invitation").exists():
            own["security"] = {"invitation": str(place / "invitation")}
        config = PeerConfig.from_mapping(merged(shared, own))
        # The model must not depend on today's defaults.
        codec = config.chunk.compression if "mode" in shared["federate"] else None
        codec = codec or shared["chunk"].get("compression", "none")
        is_plain = (codec, config.federate.aggregator) == ("none", "fedavg")
        is_corrected = shared["chunk"].get("norm_policy") == "auto"
        is_large = config.swarm.name == LARGE["swarm"]["name"]
        is_bfloat16 = config.swarm.name == BFLOAT16["swarm"]["name"]
        model = small_model(has_buffers=is_corrected or not is_plain, is_large=is_large)
        if is_bfloat16:
            model.bfloat16()
        has_adam = "adam_correction" in shared["federate"]
        optimizer = (torch.optim.Adam if has_adam else torch.optim.SGD)(model.parameters(), lr=1.0)
        options: dict[str, Any] = {"optimizer": optimizer} if is_corrected or has_adam else {}
        if config.swarm.name == COMPARED["swarm"]["name"]:
            model.register_parameter("frozen", nn.Parameter(torch.ones(8), requires_grad=False))
            options["same"] = SAME
        if config.federate.aggregator == "scaffold":
            options["controls"] = Scaffold(model, optimizer)
            options["gradients"] = GradientStats(model, optimizer)
        async with AsyncPeer(config, model, on_address=on_address, **options) as peer:
            while len(peer.statistics().members) < count:  # noqa: ASYNC110 - no event is public
                await trio.sleep(0.01)
            async with aclosing(peer.rounds()) as rounds:
                async for round in rounds:
                    # A killed peer can have all updates of its round, and would go ahead alone.
                    has_begun[number - 1].set()
                    for other in has_begun:
                        await other.wait()
                    if is_bfloat16:
                        train_unevenly(model, number + round)
                    else:
                        for _ in range(2 if has_adam else 1):  # the correction needs two steps
                            train(model, optimizer, number + round if trains else 0)
                    if number == 1 and before_exchange is not None:
                        await before_exchange(peer, round)
                    reports[number - 1].append(await peer.exchange(num_samples=number))
                    if round == until:
                        break

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_part, 1)
        await listens.wait()
        for number in range(2, count + 1):
            nursery.start_soon(take_part, number)
    return reports


def record(name: str, archive: Path) -> None:
    """Run a fleet, or a swarm for some rounds, and pack its directories."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        if name in FLEETS:
            run_fleet(name, folder)
        elif name == "cut-mesh":
            run_with_slow_link(folder)
        else:
            run_and_stop(name, folder)
        if "bfloat16" in name:
            continue_copy(folder)
        pack(folder, archive)


def continue_copy(folder: Path) -> None:
    """Run a copy of a stopped swarm to its end, and keep its last checkpoint as ``CONTINUED``."""
    with tempfile.TemporaryDirectory() as temporary:
        copy = shutil.copytree(folder, Path(temporary, "copy"))
        trio.run(run_swarm, copy, TOTAL_ROUNDS)
        last = copy / "1" / "state" / "checkpoints" / f"round-{TOTAL_ROUNDS}.safetensors"
        shutil.copy(last, folder / CONTINUED)


def pack(folder: Path, archive: Path) -> None:
    """Write the contents of a folder into an archive."""
    with tarfile.open(archive, "w:xz") as packed:
        for path in sorted(folder.iterdir()):
            packed.add(path, path.name, filter=_without_owner)


def run_fleet(name: str, folder: Path) -> None:
    """Run one of ``FLEETS``, and delete its peers' state directories, which are large."""
    description, arguments = FLEETS[name]
    (folder / "fleet.toml").write_text(description, encoding="utf-8")
    line = [sys.executable, "-m", "testnet", *arguments, str(folder / "fleet.toml"), "--plain"]
    variables = {**os.environ, "P2PFL_TESTNET_RUNS": str(folder)}
    # The names of a sweep's runs depend on the working directory, so use one that tests have too.
    subprocess.run(line, check=True, cwd="/", env=variables)
    for state in folder.glob("*/**/state"):
        shutil.rmtree(state)


def run_and_stop(name: str, folder: Path) -> None:
    """Run one of ``SWARMS`` for some rounds."""
    sections = merged(COMMON, SWARMS[name])
    if name == "invited":
        sections["security"]["authorities"] = [command("id", folder / "authority")]
    if "secure_sums" in sections["federate"]:
        numbers = range(1, sections["federate"]["client_num"] + 1)
        sections["security"]["allow"] = [command("id", folder / f"{n}/state") for n in numbers]
    (folder / "swarm.yaml").write_text(yaml.safe_dump(sections), encoding="utf-8")
    if name == "invited":
        for guest in ("1", "2", "revoked"):
            invite(folder, guest)
        trio.run(run_swarm, folder, RECORDED_ROUNDS, partial(revoke, folder))
    elif name.startswith("killed"):
        victim = multiprocessing.get_context("spawn").Process(
            target=run_until_killed, args=(folder,)
        )
        victim.start()
        victim.join()
        assert victim.exitcode == -signal.SIGKILL
    else:
        trio.run(run_swarm, folder, RECORDED_ROUNDS)


def run_with_slow_link(folder: Path) -> None:
    """Run ``CUT_MESH`` for some rounds. From round 2 on, the first peer receives slowly."""
    (folder / "swarm.yaml").write_text(yaml.safe_dump(merged(COMMON, CUT_MESH)), encoding="utf-8")
    read = os.readv  # with which peers read their sockets
    is_slow = False
    free_at = 0.0

    async def slow_down(peer: AsyncPeer, round: int) -> None:
        nonlocal is_slow
        is_slow = round >= 2

    def read_slowly(socket: int, buffers: list[memoryview]) -> int:
        nonlocal free_at
        if not is_slow or peer_number.get() != 1:
            return read(socket, buffers)
        if trio.current_time() < free_at:
            raise BlockingIOError
        count = read(socket, [buffers[0][: SLOW_RATE // 10]])
        free_at = trio.current_time() + count / SLOW_RATE
        return count

    with mock.patch.object(os, "readv", read_slowly):
        reports = trio.run(run_swarm, folder, RECORDED_ROUNDS, slow_down)
    assert any(owner.is_rebased for report in reports[0] for owner in report.owners)


def command(*arguments: str | Path) -> str:
    """Run ``p2pfl-torrent`` and return what it prints."""
    line = [sys.executable, "-m", "p2pfl_torrent", *map(str, arguments)]
    return subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def invite(folder: Path, guest: str) -> None:
    """Create a peer's key and its invitation."""
    options = ("--days", str(DAYS), "--output", folder / guest / "invitation")
    run_invite(folder, guest, *options)


def run_invite(folder: Path, guest: str, *options: str | Path) -> None:
    """Run ``p2pfl-torrent invite`` for a peer."""
    peer_id = command("id", folder / guest / "state")
    command("invite", folder / "swarm.yaml", peer_id, "--authority", folder / "authority", *options)


async def revoke(folder: Path, peer: AsyncPeer, round: int) -> None:
    """Revoke an invitation in round 1, so that every peer stores a revocation."""
    if round == 1:
        options = ("--revoke", "--bootstrap", peer.addrs[0])
        await trio.to_thread.run_sync(run_invite, folder, "revoked", *options)


def run_until_killed(folder: Path) -> None:
    """Kill this process when the first peer has published in round 4, and received a chunk."""

    async def kill(peer: AsyncPeer, round: int) -> None:
        if round > RECORDED_ROUNDS:
            trio.lowlevel.spawn_system_task(kill_when_received, peer)

    async def kill_when_received(peer: AsyncPeer) -> None:
        events = peer.events()
        while not any(isinstance(event, ChunkReceived) for event in events.drain()):
            await trio.lowlevel.checkpoint()
        while peer.statistics().phase == "training":
            await trio.lowlevel.checkpoint()
        os.kill(os.getpid(), signal.SIGKILL)

    trio.run(run_swarm, folder, TOTAL_ROUNDS, kill)


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = ""
    return entry


def main(arguments: list[str]) -> None:
    """Record the named swarms, by default all."""
    folder = Path(arguments[0])
    folder.mkdir(parents=True, exist_ok=True)
    for name in arguments[1:] or (*SWARMS, "cut-mesh", *FLEETS):
        record(name, folder / f"{name}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1:])
