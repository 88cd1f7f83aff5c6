"""Describes a fleet as a Compose file.

With shaped links, each peer uses the network of a second container, which alone has the privilege
to shape it. So the shape stays when the peer restarts, and the peer cannot change it.
"""

from pathlib import Path
from typing import Any

from p2pfl_torrent.config.swarm_secret import SECRET_VARIABLE, launcher_variables
from testnet.backends.containers import SHARED_MEMORY, temporary_options
from testnet.plans.plan import Limits, PeerPlan
from testnet.programs.inputs import container_user
from testnet.render import fleet_objects
from testnet.render.fleet_objects import (
    CONFIG,
    KEY_VARIABLE,
    SHAPED,
    STATE,
    USER,
    RenderedFleet,
)

BOOTSTRAP, NETWORK = "bootstrap", "fleet"
STATE_BYTES = 256 << 20  # in memory, for the state directory of a device without a disk size
HOW = """\
  docker compose up --detach; docker compose logs --follow; docker compose down --volumes
This file has the swarm's secret and the bootstrap node's key."""


def render(fleet: RenderedFleet) -> dict[str, str]:
    """Return the contents of the files by name."""
    services: dict[str, Any] = {BOOTSTRAP: _bootstrap(fleet)}
    for peer in fleet.plan.peers:
        if fleet.shapes:
            services[_link_name(peer)] = _link(fleet, peer)
        services[peer.name] = _peer(fleet, peer)
    file = {
        "name": f"p2pfl-{fleet.plan.run.lower()}",
        "services": services,
        "networks": {NETWORK: {"labels": _labels(fleet, "")}},
        "configs": {Path(name).stem: {"file": f"./{name}"} for name in fleet.files},
    }
    return {
        "compose.yaml": fleet.comment(HOW) + fleet_objects.to_yaml(_without_variables(file)),
        **fleet.files,
    }


def _bootstrap(fleet: RenderedFleet) -> dict[str, Any]:
    return {
        **_common(fleet, BOOTSTRAP, fleet.image),
        "command": _shell(fleet_objects.BOOTSTRAP),
        "environment": {KEY_VARIABLE: fleet.key, SECRET_VARIABLE: fleet.secret},
        "tmpfs": _tmpfs(fleet, BOOTSTRAP, None),
        **_network(fleet, BOOTSTRAP),
    }


def _peer(fleet: RenderedFleet, peer: PeerPlan) -> dict[str, Any]:
    user = container_user(fleet.plan)
    service = {
        **_common(fleet, peer.name, fleet.image),
        "command": _shell(fleet.peer_script(BOOTSTRAP, str(peer.number), peer.name)),
        "user": "{}:{}".format(*user),
        "environment": fleet.variables(peer),
        "configs": [
            {"source": Path(name).stem, "target": f"{CONFIG}/{name}"}
            for name in fleet.files_of(peer.name)
        ],
        "tmpfs": _tmpfs(fleet, peer.name, peer.limits.disk, user),
        "stop_grace_period": "15s",
        "deploy": {"resources": _resources(peer)},
    }
    service["environment"] |= launcher_variables(fleet.secret)
    if peer.name in fleet.peer_keys:
        service["environment"][fleet_objects.PEER_KEY_VARIABLE] = fleet.peer_keys[peer.name]
    if peer.mounts:
        service["volumes"] = [
            {"type": "bind", "source": path, "target": path, "read_only": True}
            for path in peer.mounts
        ]
    if fleet.runs_program:
        service["shm_size"] = SHARED_MEMORY
        if peer.limits.disk is None:  # a real model's state is too large for the memory
            service["tmpfs"] = service["tmpfs"][:1]
            service["volumes"].append({"type": "volume", "target": STATE})
    if peer.limits.memory is not None:
        service["memswap_limit"] = f"{peer.limits.memory}b"  # memory and swap together, so no swap
    if not fleet.shapes:
        return {**service, **_network(fleet, peer.name), "depends_on": [BOOTSTRAP]}
    link = _link_name(peer)
    return {
        **service,
        "network_mode": f"service:{link}",
        "depends_on": {
            BOOTSTRAP: {"condition": "service_started"},
            link: {"condition": "service_healthy"},
        },
    }


def _link(fleet: RenderedFleet, peer: PeerPlan) -> dict[str, Any]:
    """Return the service that owns a peer's network, and has the peer's name in it."""
    return {
        **_common(fleet, _link_name(peer), fleet.link_image),
        "user": "0:0",
        "cap_add": ["NET_ADMIN"],
        "command": _shell(
            f"{fleet_objects.shaping_script(peer.link)}touch {SHAPED}\nexec sleep infinity\n"
        ),
        "tmpfs": ["/tmp"],
        "healthcheck": {"test": ["CMD", "test", "-e", SHAPED], "interval": "1s", "retries": 60},
        **_network(fleet, peer.name),
    }


def _common(fleet: RenderedFleet, node: str, image: str) -> dict[str, Any]:
    return {
        "image": image,
        "labels": _labels(fleet, node),
        "init": True,  # as the first process of a container, Python would ignore SIGTERM
        "user": f"{USER}:{USER}",
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges:true"],
        "read_only": True,
        "restart": "no",
    }


def _network(fleet: RenderedFleet, name: str) -> dict[str, Any]:
    own: dict[str, Any] = {"hostname": name, "networks": {NETWORK: {"aliases": [name]}}}
    if fleet.plan.congestion:
        own["sysctls"] = {"net.ipv4.tcp_congestion_control": fleet.plan.congestion}
    return own


def _resources(peer: PeerPlan) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if limits := _limits(peer.limits):
        found["limits"] = limits
    if peer.gpu is not None:
        device = {
            "driver": "nvidia", "device_ids": [peer.gpu.device], "capabilities": ["gpu"],
        }  # fmt: skip
        found["reservations"] = {"devices": [device]}
    return found


def _limits(limits: Limits) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if limits.cpus is not None:
        found["cpus"] = f"{limits.cpus:g}"
    if limits.memory is not None:
        found["memory"] = f"{limits.memory}b"
    if limits.pids is not None:
        found["pids"] = limits.pids
    return found


def _tmpfs(
    fleet: RenderedFleet, node: str, disk: int | None, user: tuple[int, int] = (USER, USER)
) -> list[str]:
    size = STATE_BYTES if disk is None else disk
    return [
        f"/tmp:{temporary_options(fleet.plan, node)}",
        f"{STATE}:size={size},mode=0700,uid={user[0]},gid={user[1]}",
    ]


def _labels(fleet: RenderedFleet, node: str) -> dict[str, str]:
    run = {fleet_objects.LABEL: fleet.plan.run}
    return {**run, f"{fleet_objects.LABEL}.place": node} if node else run


def _shell(script: str) -> list[str]:
    return ["sh", "-c", script]


def _without_variables(value: Any) -> Any:
    """Double each ``$`` in all values, since Compose replaces the variable after a single one."""
    if isinstance(value, dict):
        return {key: _without_variables(each) for key, each in value.items()}
    if isinstance(value, list):
        return list(map(_without_variables, value))
    return value.replace("$", "$$") if isinstance(value, str) else value


def _link_name(peer: PeerPlan) -> str:
    return f"{peer.name}-link"
