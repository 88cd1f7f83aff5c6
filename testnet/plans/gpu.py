"""Assigns shares of GPUs to peers. Pure.

Shares are counted in thousandths. Besides its share, each process needs a CUDA context, which
torch does not count. Room for the contexts is kept free.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from testnet.plans.plan import Enforcement, GpuShare
from testnet.testnet_errors import DescriptionError

FRACTION_VARIABLE = "P2PFL_TORRENT_GPU_FRACTION"
"""Read by the peers' own program; see ``p2pfl_torrent.cli.training_task``."""

WHOLE = 1000
LEAST = 10  # thousandths: shares are not reduced further, since training needs more
CONTEXT_BYTES = 500_000_000  # that a process needs on a GPU before it allocates anything
MOST_GPUS = 1000  # more than any machine has
PRETENDED_BYTES = 24_000_000_000  # memory of each GPU with `plan --gpus`, or if it is unknown


@dataclass(frozen=True, slots=True)
class MigSlice:
    """A part of a GPU made by MIG, as listed by ``nvidia-smi -L``.

    Attributes:
        thousandths: of the GPU's processors.
        memory: bytes.
    """

    uuid: str
    thousandths: int
    memory: int


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU.

    Attributes:
        index: in the order of the PCI bus.
        memory: bytes; None if it is not known.
        slices: made by MIG. If there are any, processes can only use these.
        uuid: "" if it is not known.
    """

    index: int
    name: str
    memory: int | None
    slices: tuple[MigSlice, ...] = ()
    uuid: str = ""

    @property
    def context(self) -> int:
        """Return the thousandths that a process needs besides its share."""
        return _context_in(self.memory or PRETENDED_BYTES)


@dataclass(frozen=True, slots=True)
class GpuAllocation:
    """The result of assigning GPUs.

    Attributes:
        shares: by peer number.
        scale: thousandths to which all shares were reduced to make them fit.
        without_gpu: peers without a GPU.
    """

    shares: Mapping[int, GpuShare]
    scale: int = WHOLE
    without_gpu: tuple[int, ...] = ()


def simulated_gpus(count: int) -> tuple[Gpu, ...]:
    """Return GPUs for planning without any.

    Raises:
        DescriptionError: there cannot be so many.
    """
    if not 0 <= count <= MOST_GPUS:
        raise DescriptionError(f"--gpus is {count}: take from 0 to {MOST_GPUS}.")
    return tuple(Gpu(index, "pretended", PRETENDED_BYTES) for index in range(count))


def allocate_gpus(
    wanted: Mapping[int, int], gpus: Sequence[Gpu], enforced: Enforcement, fleets: int = 1
) -> GpuAllocation:
    """Assign shares to peers: MIG slices if there are any, else parts of whole GPUs.

    Args:
        wanted: thousandths, from 1 to 1000, by peer number.
        enforced: what limits a peer to its part of a whole GPU.
        fleets: how many run at a time. Each gets an equal part of every GPU and slice.
    """
    slices = [each for gpu in gpus for each in gpu.slices]
    if slices:
        return _by_slices(wanted, slices, fleets)
    return _by_parts(wanted, gpus, enforced, fleets)


def first_fit_decreasing(
    sizes: Sequence[int], capacities: Sequence[int], each: Sequence[int]
) -> list[int | None]:
    """Assign sizes to rooms, the largest size first, each to the first room where it fits.

    Args:
        capacities: capacity of each room.
        each: what any item takes from a room besides its size.

    Returns:
        The room of each size; None if it fits in none.
    """
    free = list(capacities)
    placed: list[int | None] = [None] * len(sizes)
    for item in sorted(range(len(sizes)), key=lambda item: (-sizes[item], item)):
        for room in range(len(free)):
            if sizes[item] + each[room] <= free[room]:
                free[room] -= sizes[item] + each[room]
                placed[item] = room
                break
    return placed


def environment(share: GpuShare | None) -> dict[str, str]:
    """Return the variables that give a process its share of a GPU; without a share it sees none."""
    if share is None:
        return {"CUDA_VISIBLE_DEVICES": ""}
    variables = {
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
        "CUDA_VISIBLE_DEVICES": share.device,
        FRACTION_VARIABLE: f"{share.memory_fraction:g}",
    }
    if share.enforced == "mps":
        variables["CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"] = str(max(1, share.thousandths // 10))
        if share.memory is not None:
            device = "0" if share.device.isdecimal() else share.device  # it sees only one GPU
            limit = share.memory + CONTEXT_BYTES  # unlike torch, MPS counts the context
            variables["CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"] = f"{device}={limit >> 20}M"
    return variables


def _context_in(memory: int) -> int:
    return math.ceil(WHOLE * CONTEXT_BYTES / memory)


def _by_parts(
    wanted: Mapping[int, int], gpus: Sequence[Gpu], enforced: Enforcement, fleets: int
) -> GpuAllocation:
    peers = list(wanted)
    rooms = [WHOLE // fleets] * len(gpus)
    each = [gpu.context for gpu in gpus]

    def packed(scale: int) -> dict[int, GpuShare]:
        sizes = [max(1, wanted[peer] * scale // WHOLE) for peer in peers]
        return {
            peer: _part(gpus[room], size, enforced)
            for peer, size, room in zip(
                peers, sizes, first_fit_decreasing(sizes, rooms, each), strict=True
            )
            if room is not None
        }

    least = max((WHOLE * LEAST // share for share in wanted.values()), default=WHOLE)
    # Try every scale, since a smaller scale may fail where a larger one works.
    for scale in range(WHOLE, min(WHOLE, least) - 1, -1):
        shares = packed(scale)
        if len(shares) == len(peers):
            return GpuAllocation(shares, scale)
    shares = packed(WHOLE)
    return GpuAllocation(shares, WHOLE, tuple(peer for peer in peers if peer not in shares))


def _part(gpu: Gpu, size: int, enforced: Enforcement) -> GpuShare:
    # The clients of an MPS daemon count only its GPUs, so an index may mean another one.
    device = gpu.uuid if enforced == "mps" and gpu.uuid else str(gpu.index)
    memory = None if gpu.memory is None else gpu.memory * size // WHOLE
    return GpuShare(device, size, size / WHOLE, enforced, memory)


def _by_slices(wanted: Mapping[int, int], slices: Sequence[MigSlice], fleets: int) -> GpuAllocation:
    """Give each peer, largest share first, the smallest free slice that is large enough."""
    usable = (each for each in slices if _memory_share(each, fleets) >= LEAST)
    free = sorted(usable, key=lambda each: each.thousandths)
    shares: dict[int, GpuShare] = {}
    for peer in sorted(wanted, key=lambda peer: (-wanted[peer], peer)):
        if not free:
            break
        fitting = [each for each in free if each.thousandths >= wanted[peer]]
        chosen = fitting[0] if fitting else free[-1]
        free.remove(chosen)
        part = _memory_share(chosen, fleets)
        shares[peer] = GpuShare(
            chosen.uuid,
            min(wanted[peer], max(1, chosen.thousandths // fleets)),
            part / WHOLE,
            "mig" if fleets == 1 else "cooperative",
            chosen.memory * part // WHOLE,
        )
    return GpuAllocation(shares, WHOLE, tuple(peer for peer in wanted if peer not in shares))


def _memory_share(mig: MigSlice, fleets: int) -> int:
    """Return the thousandths of a slice's memory that one peer may allocate."""
    return WHOLE if fleets == 1 else WHOLE // fleets - _context_in(mig.memory)
