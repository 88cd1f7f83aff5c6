"""Plans a fleet for the back end ``virtual``. Pure.

Nothing in this plan depends on the machine or on the run's name, except for GPUs. So a seed gives
the same run everywhere.
"""

from collections.abc import Iterator, Mapping

from testnet.plans import run_addresses
from testnet.plans.description import Fleet
from testnet.plans.plan import VIRTUAL, GpuShare, Limits, LinkShape, PeerPlan, Plan
from testnet.profiles import Profile
from testnet.virtual.congestion import WINDOWS, simulated


def plan_virtual(fleet: Fleet, run: str, gpus: Mapping[int, GpuShare]) -> Plan:
    """Plan a virtual fleet, given the shares of GPUs by peer number."""
    where = run_addresses.subnet_addresses(run_addresses.BLOCK, fleet.peers)
    peers = []
    for number, address in enumerate(where.peers, 1):
        device = fleet.device(number)
        profile = fleet.profiles[device]
        peer = PeerPlan(
            number=number,
            name=f"peer-{number}",
            device=device,
            address=address,
            port=where.port,
            link=profile.link if fleet.network_simulation else LinkShape(),
            limits=Limits(cpus=profile.cpus or 1.0),
            gpu=gpus.get(number),
            site=profile.site,
            step_time=fleet.step_time if profile.step_time is None else profile.step_time,
            round_time=fleet.round_time if profile.round_time is None else profile.round_time,
        )
        peers.append(peer)
    return Plan(
        run=run,
        fleet=fleet.name,
        backend=VIRTUAL,
        seed=fleet.seed,
        peers=tuple(peers),
        bootstrap=where.bootstrap,
        bootstrap_port=where.port,
        shaping="simulated",
        congestion=simulated(fleet.congestion),
        not_enforced=tuple(_left_out(fleet, [fleet.profiles[name] for name, _ in fleet.devices])),
        packages=fleet.packages,
        real_clock=fleet.real_clock,
        has_virtual_keys=fleet.has_virtual_keys,
    )


def suggest_virtual(fleet: Fleet, plan: Plan, cores: float, load: float) -> str:
    """Return a sentence if a virtual fleet would be closer to the description than this plan.

    Args:
        cores, load: of this machine; the latter is the number of processes that want to run.
    """
    has_links = fleet.network_simulation and any(peer.link != LinkShape() for peer in plan.peers)
    needed = sum(peer.limits.cpus or 0.0 for peer in plan.peers)
    if has_links and plan.shaping == "none":
        return "The links are not shaped here: --backend virtual simulates them."
    if plan.backend != "ray" and (load >= cores or needed > cores):
        return (
            "This machine is too busy or too small for the devices, so the times will partly be "
            "its own: with --backend virtual, they do not depend on it."
        )
    return ""


def _left_out(fleet: Fleet, used: list[Profile]) -> Iterator[str]:
    """Yield a sentence on each thing that the fleet asks for, and that is not simulated."""
    if not fleet.network_simulation and any(profile.link != LinkShape() for profile in used):
        yield "Links have no rate, delay or loss: network_simulation is false."
    if any(profile.memory or profile.disk for profile in used):
        yield "Memory and disks have no limits: the back end virtual does not simulate them."
    if any(profile.site not in ("", "forward") for profile in used):
        yield (
            "A device with a site accepts no connections, so two of them use the relay. NAT, hole "
            "punching, blocked ports and IPv6 are not simulated."
        )
    if fleet.congestion not in ("", *WINDOWS):
        yield f"Loss slows TCP roughly as under bbr: {fleet.congestion} is not simulated."
