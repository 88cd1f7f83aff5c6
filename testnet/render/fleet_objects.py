"""What Compose and Kubernetes files have in common: commands, configuration and key."""

import base64
import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import yaml

from p2pfl_torrent.config import PeerConfig, combine_sources
from p2pfl_torrent.config.swarm_secret import new_secret
from p2pfl_torrent.overlay.identity import Identity, key_file
from p2pfl_torrent.wording import printable
from testnet.machine import Machine
from testnet.network import veth
from testnet.plans import gpu, planning
from testnet.plans.description import Fleet, swarm_config
from testnet.plans.plan import GpuShare, LinkShape, PeerPlan, Plan
from testnet.plans.run_addresses import PORT
from testnet.programs import inputs, node, peer_files

USER = 10001  # the image's user; see testnet/Dockerfile
STATE, CONFIG = "/state", "/config"
SWARM_FILE = "swarm.yaml"
KEY_VARIABLE = "P2PFL_BOOTSTRAP_KEY"
PEER_KEY_VARIABLE = "P2PFL_PEER_KEY"
LABEL = "org.p2pfl.testnet"
EVERYTHING = 1 << 62  # the resources of the target machines are unknown here
DEVICE = "eth0"
SHAPED = "/tmp/shaped"

BOOTSTRAP = f"""\
umask 077
printf %s "${KEY_VARIABLE}" | base64 -d >{STATE}/identity.key
exec python -m p2pfl_torrent bootstrap --listen /ip4/0.0.0.0/tcp/{PORT} --state {STATE}
"""
STORE_KEY = f"""\
(umask 077; printf %s "${PEER_KEY_VARIABLE}" | base64 -d >{STATE}/identity.key)
"""
PEER = f"""\
find() {{ python -c 'import socket, sys; print(socket.gethostbyname(sys.argv[1]))' "$1"; }}
until there=$(find @meeting@ 2>/dev/null); do sleep 1; done
exec python -m @command@ --part @part@/@parts@ \\
    --listen /ip4/${{POD_IP:-$(find "$(hostname)")}}/tcp/{PORT} \\
    --bootstrap /ip4/$there/tcp/{PORT}/p2p/@id@ --state {STATE} --run-dir {STATE}/run
"""


@dataclass(frozen=True, slots=True)
class RenderedFleet:
    """A fleet for another engine.

    Attributes:
        image: for the peers.
        link_image: for shaping links, with ``tc`` and ``ip``; "" if links are not shaped.
        runs_program: whether the peers run a user's program.
        peer_keys: each peer's key by its name, if the swarm lists its members.
        peer_files: the name and text of each peer's own file, if it has one.
        secret: of the swarm, which every container gets in its environment.
    """

    plan: Plan
    config: PeerConfig
    identity: Identity
    image: str
    link_image: str
    runs_program: bool = False
    peer_keys: Mapping[str, str] = field(default_factory=dict)
    peer_files: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    secret: str = field(default_factory=new_secret, repr=False)

    @property
    def files(self) -> dict[str, str]:
        """Return the texts of the files that peers find in ``CONFIG``, by name."""
        shared = {} if self.runs_program else {SWARM_FILE: self.config.to_yaml()}
        return {**shared, **dict(self.peer_files.values())}

    def files_of(self, peer: str) -> list[str]:
        """Return the names of the files from which a peer starts."""
        shared = [] if self.runs_program else [SWARM_FILE]
        return [*shared, *self.peer_files.get(peer, ())[:1]]

    def variables(self, peer: PeerPlan) -> dict[str, str]:
        """Return a peer's environment, without its key and the secret."""
        if self.runs_program and peer.limits.cpus:
            return {**environment(peer.gpu), "OMP_NUM_THREADS": str(math.ceil(peer.limits.cpus))}
        return environment(peer.gpu)

    @property
    def shapes(self) -> bool:
        """Return whether links are shaped."""
        return self.plan.shaping != "none"

    @property
    def key(self) -> str:
        """Return the bootstrap node's key as its container expects it."""
        return _encode_key(self.identity)

    def peer_script(self, bootstrap_host: str, part: str, peer: str = "") -> str:
        """Return the shell script of a peer's container.

        Args:
            bootstrap_host: name at which the bootstrap node is found.
            part: number of the peer's part of the data, from 1; may be a shell expression.
            peer: its name, if it has a key or a file of its own.
        """
        files = " ".join(f"{CONFIG}/{name}" for name in self.files_of(peer))
        join = f"p2pfl_torrent join {files} --plain"
        words = {
            "command": f"{node.MODULE} {files}" if self.runs_program else join,
            "meeting": shlex.quote(bootstrap_host),
            "part": part,
            "parts": str(len(self.plan.peers)),
            "id": self.identity.peer_id,
        }
        script = STORE_KEY + PEER if peer in self.peer_keys else PEER
        for name, value in words.items():
            script = script.replace(f"@{name}@", value)
        return script

    def comment(self, how: str) -> str:
        """Return the comment at the top of a file."""
        lines = [f"Fleet {self.plan.fleet}, run {self.plan.run}: {len(self.plan.peers)} peers."]
        lines += how.splitlines()
        if self.peer_keys:
            lines.append("The peers' keys were made for this fleet only.")
        if mounts := dict.fromkeys(path for peer in self.plan.peers for path in peer.mounts):
            lines += ["", "The machines need these paths, which are mounted read-only:"]
            lines += [f"- {path}" for path in mounts]
        if self.plan.not_enforced:
            lines += ["", "Different from what the fleet asks for:"]
            lines += [f"- {each}" for each in self.plan.not_enforced]
        return "".join(f"# {printable(line)}".rstrip() + "\n" for line in lines)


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
    workload = fleet.workload
    plan = inputs.with_mounts(plan, workload)
    config = swarm_config(fleet, plan)
    given = workload.given_keys(1)
    has_keys = (
        workload.program or peer_files.lists_members(given) or peer_files.has_custom_graph(given)
    )
    # Not the keys of this user's other runs: the files contain them, and are passed on.
    identities = {peer.name: Identity.ephemeral() for peer in plan.peers if has_keys}
    sites = {name: identity.peer_id for name, identity in identities.items()}
    files = {
        peer.name: (f"{peer.name}-{file[0]}", file[1])
        for peer in plan.peers
        if (file := peer_files.peer_file(workload, plan, peer, sites, STATE))
    }
    return RenderedFleet(
        plan,
        combine_sources(config, peer_files.member_keys(workload, sites)),
        Identity.ephemeral(),
        image,
        link_image,
        runs_program=bool(workload.program),
        peer_keys={name: _encode_key(identity) for name, identity in identities.items()},
        peer_files=files,
    )


def _encode_key(identity: Identity) -> str:
    return base64.b64encode(key_file(identity)).decode()


def shaping_script(link: LinkShape) -> str:
    """Return a shell script that shapes a link from inside its network, in both directions."""
    way_in = veth.ingress_device(DEVICE)
    both = [
        *[f"ip {line}" for line in veth.create_ingress_device(way_in)],
        *[f"tc {line}" for line in veth.redirect_ingress(DEVICE, way_in)],
        *[f"tc {line}" for line in veth.link_commands(DEVICE, link, link.up, had=False)],
        *[f"tc {line}" for line in veth.link_commands(way_in, link, link.down, had=False)],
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
