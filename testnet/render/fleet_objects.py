"""What Compose and Kubernetes files have in common: commands, configuration and key."""

from __future__ import annotations

import base64
import shlex
from dataclasses import dataclass, replace
from typing import Any

import yaml

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.overlay.identity import Identity, key_file
from testnet.machine import Machine
from testnet.network import veth
from testnet.plans import gpu, planning
from testnet.plans.description import Fleet, swarm_config
from testnet.plans.plan import GpuShare, LinkShape, PeerPlan, Plan
from testnet.plans.run_addresses import PORT

USER = 10001  # the image's user; see testnet/Dockerfile
STATE, CONFIG = "/state", "/config"
SWARM_FILE = "swarm.yaml"
KEY_VARIABLE = "P2PFL_BOOTSTRAP_KEY"
LABEL = "org.p2pfl.testnet"
EVERYTHING = 1 << 62  # the resources of the target machines are unknown here
DEVICE = "eth0"
SHAPED = "/tmp/shaped"

BOOTSTRAP = f"""\
umask 077
printf %s "${KEY_VARIABLE}" | base64 -d >{STATE}/identity.key
exec python -m p2pfl_torrent bootstrap --listen /ip4/0.0.0.0/tcp/{PORT} --state {STATE}
"""
PEER = f"""\
find() {{ python -c 'import socket, sys; print(socket.gethostbyname(sys.argv[1]))' "$1"; }}
until there=$(find @meeting@ 2>/dev/null); do sleep 1; done
exec python -m p2pfl_torrent join {CONFIG}/{SWARM_FILE} --plain --part @part@/@parts@ \\
    --listen /ip4/${{POD_IP:-$(find "$(hostname)")}}/tcp/{PORT} \\
    --bootstrap /ip4/$there/tcp/{PORT}/p2p/@id@ --state {STATE} --run-dir {STATE}/run
"""


@dataclass(frozen=True, slots=True)
class RenderedFleet:
    """A fleet for another engine.

    Attributes:
        image: for the peers.
        link_image: for shaping links, with ``tc`` and ``ip``; "" if links are not shaped.
    """

    plan: Plan
    config: PeerConfig
    identity: Identity
    image: str
    link_image: str

    @property
    def shapes(self) -> bool:
        """Return whether links are shaped."""
        return self.plan.shaping != "none"

    @property
    def key(self) -> str:
        """Return the bootstrap node's key as its container expects it."""
        return base64.b64encode(key_file(self.identity)).decode()

    def peer_script(self, bootstrap_host: str, part: str) -> str:
        """Return the shell script of a peer's container.

        Args:
            bootstrap_host: name at which the bootstrap node is found.
            part: number of the peer's part of the data, from 1; may be a shell expression.
        """
        words = {
            "meeting": shlex.quote(bootstrap_host),
            "part": part,
            "parts": str(len(self.plan.peers)),
            "id": self.identity.peer_id,
        }
        script = PEER
        for name, value in words.items():
            script = script.replace(f"@{name}@", value)
        return script

    def comment(self, how: str) -> str:
        """Return the comment at the top of a file."""
        lines = [f"Fleet {self.plan.fleet}, run {self.plan.run}: {len(self.plan.peers)} peers."]
        lines += how.splitlines()
        if self.plan.not_enforced:
            lines += ["", "Different from what the fleet asks for:"]
            lines += [f"- {each}" for each in self.plan.not_enforced]
        return "".join(f"# {line}".rstrip() + "\n" for line in lines)


def plan_for_engine(
    fleet: Fleet, run: str, *, gpus: int, image: str, link_image: str
) -> RenderedFleet:
    """Plan a fleet for other machines than this one.

    Args:
        gpus: number of GPUs of each machine.
    """
    machine = Machine(
        linux=True, root=True, cores=float(EVERYTHING), memory=EVERYTHING, why_no_namespaces="",
        why_no_limits="", why_no_engine="", rates=True, netem=True, queue=True,
        shapes_containers=True, ray=True, congestion=(fleet.congestion,),
        gpus=gpu.simulated_gpus(gpus),
    )  # fmt: skip
    plan = planning.plan(replace(fleet, backend="docker"), machine, run)
    if plan.shaping != "none":
        if link_image:
            why = "Shaped links need netem and ifb in the kernels of the machines."
        else:
            why = "Links are not shaped: give --link-image, an image with tc and ip."
            plan = replace(plan, shaping="none")
        plan = replace(plan, not_enforced=(*plan.not_enforced, why))
    config = swarm_config(fleet, plan)
    return RenderedFleet(plan, config, Identity.ephemeral(), image, link_image)


def shaping_script(link: LinkShape) -> str:
    """Return a shell script that shapes a link from inside its network, in both directions."""
    way_in = veth.ingress_device(DEVICE)
    both = [
        *[f"ip {line}" for line in veth.create_ingress_device(DEVICE)],
        *[f"tc {line}" for line in veth.redirect_ingress(DEVICE)],
        *[f"tc {line}" for line in veth.delay_down(DEVICE, replace(link, down=link.up), had=False)],
        *[f"tc {line}" for line in veth.delay_down(way_in, link, had=False)],
    ]
    return "\n".join(["set -e", *both, ""])


def environment(share: GpuShare | None) -> dict[str, str]:
    """Return the variables for a container's share of a GPU, the only one that it sees."""
    variables = gpu.environment(share)
    return variables if share is None else {**variables, "CUDA_VISIBLE_DEVICES": "0"}


def devices(plan: Plan) -> list[tuple[str, list[PeerPlan]]]:
    """Return the peers of each device, in the order of the plan."""
    found: dict[str, list[PeerPlan]] = {}
    for peer in plan.peers:
        found.setdefault(peer.device, []).append(peer)
    return list(found.items())


class _Dumper(yaml.SafeDumper):
    """Writes readable YAML: without references, and scripts as blocks."""

    def ignore_aliases(self, data: Any) -> bool:
        """Write out everything."""
        return True


def _text(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    style = "|" if "\n" in text else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _text)


def to_yaml(*documents: dict[str, Any]) -> str:
    """Return the documents as the text of one file."""
    return str(yaml.dump_all(documents, Dumper=_Dumper, sort_keys=False, width=100))
