"""Assigns peers to the machines of a Ray cluster. Pure.

A plan reduces what the peers ask for until ``place`` finds room for all. The back end calls
``place`` again when a run starts, since the machines of a cluster may change during a sweep.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from p2pfl_torrent.wording import counted
from testnet.plans.gpu import LEAST, WHOLE, GpuAllocation, simulated_gpus
from testnet.plans.plan import GpuShare, PeerPlan

CONTEXT = simulated_gpus(1)[0].context  # thousandths; Ray does not report the memory of a GPU
SCALE_STEP = 10  # thousandths by which the shares of GPUs are reduced at a time
CORE_PARTS = 10_000  # Ray counts in these parts of a core


@dataclass(frozen=True, slots=True)
class ClusterMachine:
    """A machine of a cluster, with the resources that Ray was told it has.

    Attributes:
        id: Ray's id of the node.
        name: its host name and address.
        memory: bytes; 0 if unknown.
        free_cores, free_gpus: what nobody has reserved.
    """

    id: str
    name: str
    cores: float
    gpus: float
    memory: int
    free_cores: float
    free_gpus: float


@dataclass(frozen=True, slots=True)
class Demand:
    """What a peer needs; 0 for what it has no limit or share of.

    Attributes:
        memory: bytes. It is not reserved, but machines that have so much are preferred.
        gpu: thousandths of one GPU.
    """

    cores: float = 0.0
    memory: int = 0
    gpu: int = 0

    @classmethod
    def of(cls, peer: PeerPlan) -> Demand:
        """Return what a planned peer needs."""
        gpu = peer.gpu.thousandths if peer.gpu is not None else 0
        return cls(peer.limits.cpus or 0.0, peer.limits.memory or 0, gpu)

    @property
    def reserved_gpu(self) -> int:
        """The thousandths of a GPU to reserve, which include the room for a CUDA context."""
        return min(WHOLE, self.gpu + CONTEXT) if self.gpu else 0


@dataclass(frozen=True, slots=True)
class Place:
    """A peer's machine, and its GPU by a number that counts the free GPUs of all machines."""

    machine: ClusterMachine
    gpu: int | None


def for_peers(machines: Sequence[ClusterMachine]) -> list[ClusterMachine]:
    """Return the machines that have cores. A head has none if it is not meant to compute."""
    return [machine for machine in machines if machine.cores] or list(machines)


def place(demands: Mapping[int, Demand], machines: Sequence[ClusterMachine]) -> dict[int, Place]:
    """Return the place of each peer that fits, by its number.

    Peers are spread over the machines. If that leaves some out, they are packed tightly instead.
    """
    spread = _place_by(lambda room: (room.peers + 1) / (room.machine.cores or 1), demands, machines)
    if len(spread) == len(demands):
        return spread
    return max(spread, _place_by(lambda room: room.core_parts, demands, machines), key=len)


def has_room(demands: Mapping[int, Demand], machines: Sequence[ClusterMachine]) -> bool:
    """Return whether all peers fit."""
    return len(place(demands, machines)) == len(demands)


def describe_shortage(demands: Mapping[int, Demand], machines: Sequence[ClusterMachine]) -> str:
    """Return a sentence on peers that do not all fit."""
    machines = for_peers(machines)
    needed = f"{sum(demand.cores for demand in demands.values()):g} cores"
    free = f"{sum(machine.free_cores for machine in machines):g} cores"
    if gpus := sum(demand.reserved_gpu for demand in demands.values()):
        needed += f" and {gpus / WHOLE:g} GPUs"
        free += f" and {sum(machine.free_gpus for machine in machines):g} GPUs"
    return (
        f"The cluster has no room for the fleet, which needs {needed}: {free} are free on "
        f"{counted(len(machines), 'machine')}. Use fewer peers, or smaller devices."
    )


def allocate_gpus(
    demands: Mapping[int, Demand], machines: Sequence[ClusterMachine]
) -> GpuAllocation:
    """Assign shares of the free GPUs, all reduced alike if they do not fit.

    If no reduction helps, some peers go without a GPU, so that the fleet can start.
    """
    wanted = {number: demand.gpu for number, demand in demands.items() if demand.gpu}
    least = min(WHOLE, max(WHOLE * LEAST // share for share in wanted.values()))
    for scale in range(WHOLE, least - 1, -SCALE_STEP):
        reduced = {
            number: replace(demand, gpu=demand.gpu and max(1, demand.gpu * scale // WHOLE))
            for number, demand in demands.items()
        }
        if len(places := place(reduced, machines)) == len(demands):
            return GpuAllocation(_shares(reduced, places), scale)
    kept = dict(demands)
    while with_gpu := [number for number in wanted if kept[number].gpu]:
        if len(places := place(kept, machines)) == len(demands):
            break
        left_out = [number for number in with_gpu if number not in places]
        for number in left_out or with_gpu[-1:]:
            kept[number] = replace(kept[number], gpu=0)
    shares = _shares(kept, places)
    return GpuAllocation(shares, WHOLE, tuple(number for number in wanted if number not in shares))


def _shares(demands: Mapping[int, Demand], places: Mapping[int, Place]) -> dict[int, GpuShare]:
    return {
        number: GpuShare(str(places[number].gpu), demand.gpu, demand.gpu / WHOLE, "cooperative")
        for number, demand in demands.items()
        if demand.gpu
    }


@dataclass(slots=True)
class _Room:
    """What is left of a machine.

    Attributes:
        gpus: the thousandths of each GPU, by its number.
    """

    machine: ClusterMachine
    core_parts: int
    gpus: dict[int, int]
    peers: int = 0

    def fits(self, demand: Demand) -> bool:
        has_gpu = not demand.gpu or self._gpu_for(demand) is not None
        return has_gpu and round(demand.cores * CORE_PARTS) <= self.core_parts

    def take(self, demand: Demand) -> Place:
        self.peers += 1
        self.core_parts -= round(demand.cores * CORE_PARTS)
        gpu = self._gpu_for(demand) if demand.gpu else None
        if gpu is not None:
            self.gpus[gpu] -= demand.reserved_gpu
        return Place(self.machine, gpu)

    def _gpu_for(self, demand: Demand) -> int | None:
        """Return the fullest GPU that has room, as Ray chooses it."""
        fitting = [gpu for gpu, free in self.gpus.items() if demand.reserved_gpu <= free]
        return min(fitting, key=self.gpus.__getitem__, default=None)


def _place_by(
    rank: Callable[[_Room], float],
    demands: Mapping[int, Demand],
    machines: Sequence[ClusterMachine],
) -> dict[int, Place]:
    """Give each peer, the largest first, the machine of the lowest rank that has room."""
    rooms = _rooms(machines)
    places = {}
    for number, demand in sorted(demands.items(), key=lambda item: (-item[1].gpu, -item[1].cores)):
        fitting = [room for room in rooms if room.fits(demand)]
        large_enough = [room for room in fitting if room.machine.memory >= demand.memory]
        if fitting:
            places[number] = min(large_enough or fitting, key=rank).take(demand)
    return places


def _rooms(machines: Sequence[ClusterMachine]) -> list[_Room]:
    rooms = []
    first_gpu = 0
    for machine in for_peers(machines):
        whole, rest = divmod(round(machine.free_gpus * WHOLE), WHOLE)
        sizes = [WHOLE] * whole + ([rest] if rest else [])
        gpus = dict(enumerate(sizes, first_gpu))
        rooms.append(_Room(machine, round(machine.free_cores * CORE_PARTS), gpus))
        first_gpu += len(gpus)
    return rooms
