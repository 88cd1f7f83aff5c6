"""Describes a fleet as Kubernetes objects: an indexed Job per kind of device, and a bootstrap node.

With shaped links, an init container shapes the pod's network, and it alone has the privilege to do
so. The shape lasts as long as the pod.
"""

import re
from collections.abc import Sequence
from typing import Any

from p2pfl_torrent.config.swarm_secret import DRAWN_VARIABLE, SECRET_VARIABLE
from testnet.plans.plan import LinkShape, PeerPlan
from testnet.plans.run_addresses import PORT
from testnet.programs.inputs import container_user
from testnet.render import fleet_objects
from testnet.render.fleet_objects import (
    CONFIG,
    KEY_VARIABLE,
    STATE,
    USER,
    RenderedFleet,
)

RETRIES = 3  # restarts of a peer that fails. Kubernetes starts a new pod each time, with an empty
# state directory.
KEY = "key"
SECRET = "secret"
HOW = """\
  kubectl apply --filename fleet.yaml    # and once the pods are running:
  kubectl logs --follow --selector {selector} --prefix --tail=-1 --max-log-requests {pods}
  kubectl delete --filename fleet.yaml
This file has the swarm's secret and the bootstrap node's key."""


def render(fleet: RenderedFleet) -> dict[str, str]:
    """Return the contents of the files by name."""
    name = _dns(fleet.plan.run)
    if name[:1].isdigit():  # the name of a Service must begin with a letter
        name = f"run-{name}"
    objects = [_config(fleet, name), _secret(fleet, name), _service(name), _bootstrap(fleet, name)]
    for device, peers in fleet_objects.devices(fleet.plan):
        shares = {peer.gpu for peer in peers}
        if len(shares) == 1 and not fleet.peer_keys and not fleet.peer_files:
            objects.append(_job(fleet, name, f"{name}-{_dns(device)}", peers))
        else:  # all pods of a Job are equal
            objects += [_job(fleet, name, f"{name}-{peer.name}", [peer]) for peer in peers]
    pods = 1 + len(fleet.plan.peers) * (1 + RETRIES)  # those that have failed keep their logs
    how = HOW.format(selector=f"{fleet_objects.LABEL}={name}", pods=pods)
    return {"fleet.yaml": fleet.comment(how) + fleet_objects.to_yaml(*objects)}


def _config(fleet: RenderedFleet, name: str) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": _metadata(name, name),
        "data": fleet.files,
    }


def _secret(fleet: RenderedFleet, name: str) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": _metadata(name, _bootstrap_name(name)),
        "type": "Opaque",
        "stringData": {KEY: fleet.key, SECRET: fleet.secret, **fleet.peer_keys},
    }


def _from_secret(name: str, variable: str, entry: str) -> dict[str, Any]:
    """Return a variable whose value is an entry of the fleet's Secret."""
    reference = {"name": _bootstrap_name(name), "key": entry}
    return {"name": variable, "valueFrom": {"secretKeyRef": reference}}


def _service(name: str) -> dict[str, Any]:
    """Return a Service that gives the bootstrap node's pod a name."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": _metadata(name, _bootstrap_name(name)),
        "spec": {
            "clusterIP": "None",
            "selector": _labels(name, "bootstrap"),
            "ports": [{"name": "libp2p", "port": PORT}],
        },
    }


def _bootstrap(fleet: RenderedFleet, name: str) -> dict[str, Any]:
    container = {
        **_container("bootstrap", fleet.image, fleet_objects.BOOTSTRAP),
        "env": [_from_secret(name, KEY_VARIABLE, KEY), _from_secret(name, SECRET_VARIABLE, SECRET)],
        "ports": [{"containerPort": PORT}],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": _metadata(name, _bootstrap_name(name)),
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": _labels(name, "bootstrap")},
            "template": {
                "metadata": {"labels": _labels(name, "bootstrap")},
                "spec": _pod(container, []),
            },
        },
    }


def _job(fleet: RenderedFleet, name: str, own: str, peers: Sequence[PeerPlan]) -> dict[str, Any]:
    """Return a Job for equal peers with consecutive numbers."""
    first = peers[0]
    script = fleet.peer_script(
        _bootstrap_name(name), f"$(({first.number} + JOB_COMPLETION_INDEX))", first.name
    )
    variables = {**fleet.variables(first), DRAWN_VARIABLE: "1"}
    container = {
        **_container("peer", fleet.image, script),
        "env": [
            {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            *({"name": variable, "value": value} for variable, value in variables.items()),
            _from_secret(name, SECRET_VARIABLE, SECRET),
        ],
        "resources": {"limits": _limits(first)},
    }
    container["volumeMounts"] = [
        *container["volumeMounts"], {"name": "config", "mountPath": CONFIG, "readOnly": True},
    ]  # fmt: skip
    shaping = [_link(fleet.link_image, first.link)] if fleet.shapes else []
    pod = _pod(container, shaping, disk=first.limits.disk)
    pod["restartPolicy"] = "Never"
    pod["volumes"] = [*pod["volumes"], {"name": "config", "configMap": {"name": name}}]
    if first.name in fleet.peer_keys:
        container["env"].append(_from_secret(name, fleet_objects.PEER_KEY_VARIABLE, first.name))
    _mount_inputs(fleet, first, pod)
    labels = _labels(name, first.device)
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": _metadata(name, own),
        "spec": {
            "completionMode": "Indexed",
            "completions": len(peers),
            "parallelism": len(peers),
            "backoffLimitPerIndex": RETRIES,
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }


def _mount_inputs(fleet: RenderedFleet, peer: PeerPlan, pod: dict[str, Any]) -> None:
    """Add a peer's program and data to its pod, which runs as their owner unless that is root."""
    mounts = pod["containers"][0]["volumeMounts"]
    for number, path in enumerate(peer.mounts, 1):
        pod["volumes"].append({"name": f"input-{number}", "hostPath": {"path": path}})
        mounts.append({"name": f"input-{number}", "mountPath": path, "readOnly": True})
    if fleet.runs_program:  # for the workers of a DataLoader
        pod["volumes"].append({"name": "shm", "emptyDir": {"medium": "Memory"}})
        mounts.append({"name": "shm", "mountPath": "/dev/shm"})
    user, group = container_user(fleet.plan)
    if user != 0:
        pod["securityContext"].update(runAsUser=user, runAsGroup=group)


def _pod(
    container: dict[str, Any], before: list[dict[str, Any]], disk: int | None = None
) -> dict[str, Any]:
    state = {} if disk is None else {"sizeLimit": str(disk)}
    return {
        "automountServiceAccountToken": False,
        "securityContext": {
            "runAsUser": USER,
            "runAsGroup": USER,
            "fsGroup": USER,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        **({"initContainers": before} if before else {}),
        "containers": [container],
        "volumes": [{"name": "state", "emptyDir": state}, {"name": "tmp", "emptyDir": {}}],
    }


def _container(name: str, image: str, script: str) -> dict[str, Any]:
    return {
        "name": name,
        "image": image,
        "command": ["sh", "-c", script],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
        },
        "volumeMounts": [
            {"name": "state", "mountPath": STATE},
            {"name": "tmp", "mountPath": "/tmp"},
        ],
    }


def _link(image: str, link: LinkShape) -> dict[str, Any]:
    return {
        "name": "link",
        "image": image,
        "command": ["sh", "-c", fleet_objects.shaping_script(link)],
        "securityContext": {
            "runAsUser": 0,
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]},
        },
    }


def _limits(peer: PeerPlan) -> dict[str, str]:
    found: dict[str, str] = {}
    if peer.limits.cpus is not None:
        found["cpu"] = f"{peer.limits.cpus:g}"
    if peer.limits.memory is not None:
        found["memory"] = str(peer.limits.memory)
    if peer.gpu is not None:  # whole GPUs, unless the cluster uses time slicing
        found["nvidia.com/gpu"] = "1"
    return found


def _metadata(run: str, name: str) -> dict[str, Any]:
    return {"name": name, "labels": {fleet_objects.LABEL: run}}


def _labels(run: str, device: str) -> dict[str, str]:
    return {fleet_objects.LABEL: run, f"{fleet_objects.LABEL}.device": _dns(device)}


def _bootstrap_name(run: str) -> str:
    return f"{run}-bootstrap"


def _dns(name: str) -> str:
    """Turn a name into one for Kubernetes objects: lower-case letters, digits and hyphens."""
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")
