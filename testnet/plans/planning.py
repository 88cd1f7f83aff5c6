"""Turns a fleet's description into a plan for a machine. Pure.

The plan contains as much of the fleet as the machine can provide, and a sentence on each thing that
it cannot.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from p2pfl_torrent.extras import install_command
from testnet import sites, units
from testnet.machine import Machine
from testnet.plans import gpu, placement, run_addresses
from testnet.plans.description import Fleet
from testnet.plans.placement import ClusterMachine, Demand
from testnet.plans.plan import VIRTUAL, Enforcement, GpuShare, Limits, PeerPlan, Plan, Shaping
from testnet.plans.run_addresses import Addresses
from testnet.plans.virtual_planning import plan_virtual
from testnet.profiles import Profile

PIDS = 512  # a peer has some fifty processes and threads; this stops one that starts ever more
LOOPBACK_BACKENDS = ("process", "ray")
NAMES = 3  # devices that a sentence lists before "and N more"


def plan(fleet: Fleet, machine: Machine, run: str = "") -> Plan:
    """Plan a fleet for a machine.

    Args:
        run: name of the run; "" for the fleet's own.

    Raises:
        Unavailable: no subnet is free.
    """
    run = run or fleet.name
    backend = fleet.backend or best_backend(machine)
    planner = _Planner(fleet, machine, backend)
    planner.check_backend()
    planner.check_size()
    if backend == VIRTUAL:
        made = plan_virtual(fleet, run, planner.gpus(fleet.profiles))
        return replace(made, not_enforced=(*planner.sentences, *made.not_enforced))
    shaping = planner.shaping()
    profiles = {name: planner.clamped(name) for name, _ in fleet.devices}
    profiles = planner.with_possible_sites(profiles, shaping)
    kinds = [sites.KINDS[profile.site] for profile in profiles.values() if profile.site]
    planner.check_limits(profiles)
    gpus = planner.gpus(profiles)
    where = _addresses(fleet, machine, run, backend, has_sites=bool(kinds))
    return Plan(
        run=run,
        fleet=fleet.name,
        backend=backend,
        seed=fleet.seed,
        peers=planner.with_threads(tuple(_peers(fleet, profiles, where, gpus))),
        bootstrap=where.bootstrap,
        bootstrap_port=sites.HTTPS_PORT if any(kind.only_443 for kind in kinds) else where.port,
        shaping=shaping,
        congestion=planner.congestion(),
        limited=not planner.why_no_limits(),
        not_enforced=tuple(planner.sentences),
        packages=fleet.packages,
    )


def best_backend(machine: Machine) -> str:
    """Choose network namespaces if possible, else a Docker engine, else plain processes."""
    if not machine.why_no_namespaces:
        return "netns"
    return "process" if machine.why_no_engine else "docker"


@dataclass(slots=True)
class _Planner:
    fleet: Fleet
    machine: Machine
    backend: str
    sentences: list[str] = field(default_factory=list)

    @property
    def cluster(self) -> list[ClusterMachine]:
        """The machines on which the peers run; none if they run on this one."""
        return placement.for_peers(self.machine.cluster) if self.backend == "ray" else []

    def check_backend(self) -> None:
        """Note if this machine cannot run the back end, or the best one."""
        machine = self.machine
        why = {
            "netns": machine.why_no_namespaces,
            "docker": machine.why_no_engine,
            "ray": "" if machine.ray else f"Ray is not installed: {install_command('ray')}.",
            "process": "" if machine.linux else "Plain processes of a fleet need Linux.",
            VIRTUAL: "",
        }[self.backend]
        if why:
            self.note(f"The back end {self.backend} cannot run here. {why}")
        if self.backend == "ray" and machine.why_no_cluster:
            self.note(f"This plan is for this machine, not the cluster. {machine.why_no_cluster}")
        if not self.fleet.backend and self.backend != "netns":
            self.note(f"The back end is {self.backend}, not netns. {machine.why_no_namespaces}")

    def check_size(self) -> None:
        """Note if the swarm's file is for another number of peers."""
        peers = self.fleet.peers
        if (wanted := self.fleet.workload.file_keys(1).get("federate.client_num", peers)) != peers:
            self.note(
                f"The swarm's file is for {wanted} peers, but the fleet has {peers}: --peers "
                f"{wanted} changes the fleet."
            )

    def shaping(self) -> Shaping:
        """Choose how links are shaped."""
        links = [profile.link for profile in self._used_profiles()]
        has_rates = any(link.up is not None or link.down is not None for link in links)
        has_delays = any(link.delay or link.loss for link in links)
        if not self.fleet.network_simulation:
            if has_rates or has_delays:
                self.note("Links have no rate, delay or loss: network_simulation is false.")
            return "none"
        if not (has_rates or has_delays):
            return "none"
        why = self._why_no_links()
        if why:
            self.note(f"Links have no rate, delay or loss: {why}.")
            return "none"
        if not has_delays:
            return "rates"
        if self.machine.netem or self.machine.queue:
            return "netem" if self.machine.netem else "queue"
        self.note(
            "Links have no delay and no loss: this kernel has neither netem nor NFQUEUE (or there "
            "is no iptables)."
        )
        return "rates"

    def _why_no_links(self) -> str:
        if self.backend in LOOPBACK_BACKENDS:
            return f"with the back end {self.backend}, all peers share the loopback interface"
        if self.backend == "docker" and not self.machine.shapes_containers:
            return "shaping links of containers needs root, nsenter, ip and tc"
        return "" if self.machine.rates else "this kernel has no htb, or there is no tc"

    def clamped(self, device: str) -> Profile:
        """Return a device's profile, reduced to the cores and memory that one machine has."""
        profile = self.fleet.profiles[device]
        cores = self._cores()
        memory = self._memory()
        if profile.cpus is not None and profile.cpus > cores:
            gets = (
                f"{cores:g}: the cluster has no room for more" if self.cluster else f"all {cores:g}"
            )
            self.note(f"{device} should have {profile.cpus:g} cores, but gets {gets}.")
            profile = replace(profile, cpus=cores)
        if profile.memory is not None and profile.memory > memory:
            self.note(
                f"{device} should have {units.size(profile.memory)} of memory, but gets all "
                f"{units.size(memory)}."
            )
            profile = replace(profile, memory=memory)
        return profile

    def with_possible_sites(
        self, profiles: dict[str, Profile], shaping: Shaping
    ) -> dict[str, Profile]:
        """Return the profiles, without their sites if these cannot be built."""
        kinds = [sites.KINDS[profile.site] for profile in profiles.values() if profile.site]
        why = (
            self.machine.why_no_sites
            if self.backend == "netns"
            else "They need the back end netns."
        )
        if kinds and why:
            self.note(f"Devices are not behind their sites' NAT and firewalls. {why}")
            return {name: replace(profile, site="") for name, profile in profiles.items()}
        if shaping == "queue" and any(kind.ipv6 for kind in kinds):
            self.note("IPv6 packets have no delay and no loss: this kernel has no netem.")
        return profiles

    def check_limits(self, profiles: Mapping[str, Profile]) -> None:
        """Note limits that cannot be enforced, and devices that need more cores than there are."""
        used = profiles.values()
        if why := self.why_no_limits():
            asked = [
                what
                for what, is_asked in {
                    "cores": any(profile.cpus is not None for profile in used),
                    "memory": any(profile.memory is not None for profile in used),
                }.items()
                if is_asked
            ]
            if asked:
                self.note(f"Limits of {' and '.join(asked)} are not enforced. {why}")
        total = sum((profiles[name].cpus or 0.0) * count for name, count in self.fleet.devices)
        if not self.cluster and total > self._cores():
            self.note(
                f"All devices together have {total:g} cores, but this machine has {self._cores():g}"
                ": peers that train at the same time are slower than their devices."
            )
        if any(profile.disk is not None for profile in used) and not self.machine.root:
            self.note("Disks have no size limit: only root can mount one with a limit.")

    def why_no_limits(self) -> str:
        """Return why limits cannot be enforced; "" if they can."""
        if self.backend != "docker":
            return self.machine.why_no_limits
        if self.machine.engine_limits:
            return ""
        return "This Docker engine lacks control groups for them, as a rootless one often does."

    def congestion(self) -> str:
        """Choose one TCP congestion control for all nodes, so that the plan records it."""
        if self.backend in LOOPBACK_BACKENDS:
            return ""  # these nodes share the machine's network
        wanted = self.fleet.congestion or self.machine.own_congestion
        if not wanted:
            return ""
        if wanted not in self.machine.congestion:
            known = ", ".join(self.machine.congestion) or "none"
            self.note(f"TCP uses the system's default, since {wanted} is not one of {known}.")
            return ""
        return wanted

    def gpus(self, profiles: Mapping[str, Profile]) -> Mapping[int, GpuShare]:
        """Return the shares of GPUs by peer number."""
        wanted = {
            number: max(1, round(self.fleet.profiles[device].gpu * gpu.WHOLE))
            for number, device in _devices(self.fleet)
            if self.fleet.profiles[device].gpu > 0
        }
        if not wanted or self.fleet.workload.given_keys(1).get("task.device") == "cpu":
            return {}
        if not self._gpu_count():
            lack = "the cluster has no free GPU" if self.cluster else "this machine has no GPU"
            self.note(f"All peers train on the CPU: {lack}.")
            return {}
        if self.cluster:
            demands = {
                number: Demand(
                    profiles[device].cpus or 0.0,
                    profiles[device].memory or 0,
                    wanted.get(number, 0),
                )
                for number, device in _devices(self.fleet)
            }
            made = placement.allocate_gpus(demands, self.cluster)
        else:
            enforced = self._gpu_enforcement()
            made = gpu.allocate_gpus(wanted, self.machine.gpus, enforced, self.machine.fleets)
        self._note_gpus(wanted, made)
        return made.shares

    def with_threads(self, peers: tuple[PeerPlan, ...]) -> tuple[PeerPlan, ...]:
        """Give each peer on a cluster its share of its machine's cores; note if some have none."""
        if not self.cluster:
            return peers
        demands = {peer.number: Demand.of(peer) for peer in peers}
        places = placement.place(demands, self.cluster)
        if len(places) < len(peers):
            self.note(placement.describe_shortage(demands, self.cluster))
            return peers
        sharing = Counter(place.machine for place in places.values())
        threads = {each: max(1, int(each.cores // count)) for each, count in sharing.items()}
        return tuple(
            replace(
                peer, threads=math.ceil(peer.limits.cpus or threads[places[peer.number].machine])
            )
            for peer in peers
        )

    def _gpu_count(self) -> int:
        if self.cluster:
            return sum(math.ceil(machine.free_gpus) for machine in self.cluster)
        return len(self.machine.gpus)

    def _gpu_enforcement(self) -> Enforcement:
        """Return what enforces parts of whole GPUs. MPS does not work across containers."""
        if self.machine.mps and self.backend in ("process", "netns"):
            return "mps"
        return "cooperative"

    def _note_gpus(self, wanted: Mapping[int, int], made: gpu.GpuAllocation) -> None:
        if (fleets := self.machine.fleets) > 1:
            self.note(
                f"{fleets} fleets run at a time (--jobs), so each gets {1 / fleets:.0%} of every "
                "GPU."
            )
        if made.scale < gpu.WHOLE:
            self.note(
                f"Shares of GPUs are reduced to {made.scale / gpu.WHOLE:.0%}: the peers ask for "
                f"{sum(wanted.values()) / gpu.WHOLE:g} GPUs in total and need a CUDA context each, "
                f"and there {_is_or_are(self._gpu_count())}."
            )
        if made.without_gpu:
            self.note(
                f"{_list_names([f'peer-{number}' for number in made.without_gpu])} train on "
                "processors: they do not fit on a GPU."
            )
        small = [n for n, share in made.shares.items() if share.thousandths < wanted[n]]
        if small and made.scale == gpu.WHOLE:
            self.note(
                f"{_list_names([f'peer-{n}' for n in small])} get smaller slices than asked for."
            )
        if any(share.enforced == "cooperative" for share in made.shares.values()):
            self.note(
                "Only the peers themselves limit their shares of GPUs, and only the memory: other "
                "enforcement needs slices made by MIG, or an MPS daemon."
            )

    def note(self, sentence: str) -> None:
        """Note that something will not be as the fleet's file asks."""
        self.sentences.append(sentence)

    def _used_profiles(self) -> list[Profile]:
        return [self.fleet.profiles[name] for name, _ in self.fleet.devices]

    def _cores(self) -> float:
        """Return the most cores that a peer can have."""
        if self.cluster:
            return self._cores_on_cluster()
        engine = self.machine.engine_cores if self.backend == "docker" else 0.0
        return engine or self.machine.cores

    def _cores_on_cluster(self) -> float:
        """Return the cores of the largest machine, or fewer if only then all peers have room.

        Devices are not reduced below the cores of this machine, which a fleet without a cluster
        would get.
        """
        largest = max(machine.cores for machine in self.cluster) or self.machine.cores
        wanted = {n: self.fleet.profiles[device].cpus or 0.0 for n, device in _devices(self.fleet)}
        most = min(largest, max(wanted.values()))
        least = min(most, self.machine.cores)
        fewer = range(math.ceil(most) - 1, math.ceil(least) - 1, -1)
        choices: list[float] = [most, *fewer]
        for cores in choices:
            demands = {number: Demand(min(cores, each)) for number, each in wanted.items()}
            if placement.has_room(demands, self.cluster):
                return cores
        return most

    def _memory(self) -> int:
        if self.cluster:
            return max(machine.memory for machine in self.cluster) or self.machine.memory
        engine = self.machine.engine_memory if self.backend == "docker" else 0
        return engine or self.machine.memory


def _devices(fleet: Fleet) -> Iterable[tuple[int, str]]:
    return ((number, fleet.device(number)) for number in range(1, fleet.peers + 1))


def _peers(
    fleet: Fleet,
    profiles: Mapping[str, Profile],
    where: Addresses,
    gpus: Mapping[int, GpuShare],
) -> Iterable[PeerPlan]:
    for number, device in _devices(fleet):
        profile = profiles[device]
        limited = profile.cpus is not None or profile.memory is not None
        yield PeerPlan(
            number=number,
            name=f"peer-{number}",
            device=device,
            address=where.peers[number - 1],
            port=where.port,
            link=profile.link,
            limits=Limits(profile.cpus, profile.memory, PIDS if limited else None, profile.disk),
            gpu=gpus.get(number),
            site=profile.site,
        )


def _addresses(
    fleet: Fleet, machine: Machine, run: str, backend: str, *, has_sites: bool
) -> Addresses:
    if backend in LOOPBACK_BACKENDS:
        return run_addresses.loopback(fleet.peers)
    # Namespaces have a network of their own; containers share the machine's.
    taken = machine.subnets if backend == "docker" else ()
    if has_sites:
        taken = (str(sites.PRIVATE),)
    return run_addresses.subnet_addresses(
        run_addresses.subnet(run, fleet.peers, taken), fleet.peers
    )


def _is_or_are(count: int) -> str:
    return "is one" if count == 1 else f"are {count}"


def _list_names(names: Sequence[str]) -> str:
    if len(names) <= NAMES:
        return " and ".join(names)
    return f"{', '.join(names[:NAMES])} and {len(names) - NAMES} more"
