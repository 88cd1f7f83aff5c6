"""Plans for machines with different capabilities."""

from ipaddress import IPv4Address, IPv4Network
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from testnet import sites
from testnet.plans import run_addresses
from testnet.plans.description import BACKENDS, Fleet, from_mapping, swarm_config
from testnet.plans.gpu import simulated_gpus
from testnet.plans.plan import VIRTUAL, Plan
from testnet.plans.planning import plan
from testnet.testnet_errors import DescriptionError, Unavailable
from tests.testnet.machines import a_machine

SEED = {
    "smartphone_high": 2, "smartphone_low": 4, "raspberry_pi": 2, "iot_device": 1, "edge_server": 1,
}  # fmt: skip
BARE = {"plain": 3}
NO_PROFILE: dict[str, Any] = {"plain": {}}


def a_fleet(devices: dict[str, int] = SEED, **values: Any) -> Fleet:
    own = NO_PROFILE if devices is BARE else {}
    return from_mapping({"devices": devices, "profiles": own, **values})


def told(made: Plan, words: str) -> bool:
    return any(words in sentence for sentence in made.not_enforced)


def test_a_capable_machine_provides_everything() -> None:
    made = plan(a_fleet(seed=5), a_machine(gpus=simulated_gpus(4), mps=True))
    assert (made.backend, made.shaping, made.congestion, made.seed) == (
        "netns",
        "netem",
        "cubic",
        5,
    )
    assert made.not_enforced == ()
    assert [peer.name for peer in made.peers] == [f"peer-{n}" for n in range(1, 11)]
    phone, server = made.peers[2], made.peers[9]
    assert (phone.device, phone.limits.cpus, phone.link.delay) == ("smartphone_low", 0.3, 0.1)
    assert (server.limits.memory, server.gpu and server.gpu.thousandths) == (2_000_000_000, 500)
    assert {peer.gpu.enforced for peer in made.peers if peer.gpu} == {"mps"}


def test_a_plan_is_written_and_read() -> None:
    made = plan(a_fleet(), a_machine(gpus=simulated_gpus(1)))
    assert msgspec.json.decode(msgspec.json.encode(made), type=Plan) == made


@pytest.mark.thorough
@given(
    st.sampled_from([each for each in BACKENDS if each != VIRTUAL]),  # its devices are simulated
    st.floats(0.25, 8),
    st.integers(10**8, 10**11),
    st.lists(st.booleans(), min_size=7, max_size=7),
    st.integers(0, 3),
)
def test_plans_never_exceed_the_machine_and_name_what_is_missing(
    backend: str, cores: float, memory: int, can: list[bool], gpus: int
) -> None:
    root, groups, engine, rates, netem, queue, shapes = can
    machine = a_machine(
        root=root, cores=cores, memory=memory, engine_cores=cores, engine_memory=memory,
        why_no_limits="" if groups else "No groups.", why_no_engine="" if engine else "No engine.",
        rates=rates, netem=netem, queue=queue, shapes_containers=shapes, gpus=simulated_gpus(gpus),
    )  # fmt: skip
    fleet = a_fleet(SEED, backend=backend)
    made = plan(fleet, machine)
    for peer in made.peers:
        asked = fleet.profiles[peer.device]
        assert peer.limits.cpus is not None
        assert peer.limits.memory is not None
        assert peer.limits.cpus <= cores
        assert peer.limits.memory <= memory
        assert peer.limits.cpus == asked.cpus or told(made, f"{peer.device} should have")
        assert peer.limits.memory == asked.memory or told(made, f"{peer.device} should have")
        assert peer.gpu is not None or told(made, "train on the CPU")
        assert (
            peer.gpu is None
            or round(asked.gpu * 1000) == peer.gpu.thousandths
            or (told(made, "smaller") or told(made, "reduced"))
        )
    held = backend == "docker" or groups
    assert held != told(made, "Limits of cores and memory are not enforced")
    shaped = made.shaping in ("netem", "queue")
    assert shaped != told(made, "Links have no")
    assert not (shaped and backend in ("process", "ray"))
    assert all(sentence.endswith(".") for sentence in made.not_enforced)


@pytest.mark.parametrize(
    ("machine", "backend"),
    [
        ({}, "netns"),
        ({"why_no_namespaces": "None."}, "docker"),
        ({"why_no_namespaces": "None.", "why_no_engine": "None."}, "process"),
    ],
)
def test_the_best_back_end_is_chosen(machine: dict[str, Any], backend: str) -> None:
    made = plan(a_fleet(), a_machine(**machine))
    assert made.backend == backend
    assert not told(made, "cannot run here")


@pytest.mark.parametrize(
    ("backend", "machine"),
    [
        ("netns", {"why_no_namespaces": "This user may not."}),
        ("docker", {"why_no_engine": "None answers."}),
        ("ray", {"ray": False}),
        ("process", {"linux": False}),
    ],
)
def test_an_impossible_back_end_is_reported(backend: str, machine: dict[str, Any]) -> None:
    made = plan(a_fleet(backend=backend), a_machine(**machine))
    assert made.not_enforced[0].startswith(f"The back end {backend} cannot run here. ")


@pytest.mark.parametrize(
    ("machine", "fleet", "shaping"),
    [
        ({}, {}, "netem"),
        ({"netem": False}, {}, "queue"),
        ({"netem": False, "queue": False}, {}, "rates"),
        ({"rates": False}, {}, "none"),
        ({}, {"network_simulation": False}, "none"),
        ({}, {"backend": "process"}, "none"),
        ({"shapes_containers": False}, {"backend": "docker"}, "none"),
        ({}, {"profiles": {"iot_device": {"up": 1e6}}, "devices": {"iot_device": 2}}, "rates"),
    ],
)
def test_links_are_shaped_as_well_as_possible(
    machine: dict[str, Any], fleet: dict[str, Any], shaping: str
) -> None:
    made = plan(from_mapping({"devices": SEED, **fleet}), a_machine(**machine))
    assert made.shaping == shaping
    assert told(made, "Links have no") == (
        shaping == "none" or ("queue" in machine and shaping == "rates")
    )


def test_a_fleet_without_demands_has_no_warnings() -> None:
    machine = a_machine(rates=False, why_no_limits="None.", cores=1.0, root=False)
    for backend in ("netns", "process", "docker"):
        made = plan(a_fleet(BARE, backend=backend), machine)
        assert (made.shaping, made.not_enforced) == ("none", ())
        assert made.peers[0].limits.pids is None


def test_disks_need_root() -> None:
    own = {"card": {"disk": "1 GB"}}
    fleet = from_mapping({"devices": {"card": 2}, "profiles": own})
    assert not told(plan(fleet, a_machine()), "Disks")
    assert told(plan(fleet, a_machine(root=False)), "Disks have no size")
    assert plan(fleet, a_machine()).peers[1].limits.disk == 10**9


def test_congestion_control_must_be_available() -> None:
    assert plan(a_fleet(congestion="reno"), a_machine()).congestion == "reno"
    made = plan(a_fleet(congestion="bbr"), a_machine())
    assert made.congestion == ""
    assert told(made, "bbr is not one of reno, cubic")
    assert plan(a_fleet(backend="process", congestion="bbr"), a_machine()).congestion == ""
    assert plan(a_fleet(), a_machine(own_congestion="")).congestion == ""


def test_peers_that_train_on_processors_get_no_gpu() -> None:
    made = plan(a_fleet(task={"device": "cpu"}), a_machine(gpus=simulated_gpus(2)))
    assert all(peer.gpu is None for peer in made.peers)
    assert not told(made, "train on the CPU")


def test_peers_with_a_share_use_the_gpu() -> None:
    fleet, with_gpu = a_fleet(), a_machine(gpus=simulated_gpus(1))
    assert swarm_config(fleet, plan(fleet, with_gpu)).task.device == "auto"
    assert swarm_config(fleet, plan(fleet, a_machine())).task.device == "cpu"
    strict = a_fleet(task={"device": "cuda"})
    assert swarm_config(strict, plan(strict, with_gpu)).task.device == "cuda"


@pytest.mark.thorough
@given(st.text(min_size=1, max_size=40), st.integers(1, 1000))
def test_addresses_differ_and_some_are_spare(run: str, peers: int) -> None:
    network = run_addresses.subnet(run, peers)
    assert network.prefixlen <= 24
    assert network.subnet_of(IPv4Network("198.18.0.0/15"))
    where = run_addresses.subnet_addresses(network, peers)
    used = {IPv4Address(text) for text in (where.bootstrap, *where.peers)}
    assert len(used) == peers + 1
    assert used < set(network.hosts())
    assert len(set(network.hosts()) - used) >= 2  # for a gateway and a probe
    assert run_addresses.subnet(run, peers) == network


def test_two_runs_have_different_subnets() -> None:
    taken: list[str] = []
    for _ in range(5):
        made = plan(a_fleet(backend="docker"), a_machine(subnets=tuple(taken)), "same")
        network = IPv4Network((made.bootstrap, 24), strict=False)
        assert not any(network.overlaps(IPv4Network(other)) for other in taken)
        taken.append(str(network))
    with pytest.raises(Unavailable, match="is free: end a run"):
        run_addresses.subnet("same", 10, ["198.18.0.0/15"])


def fleet_behind(site: str, **values: Any) -> Fleet:
    profiles = {"clinic": {"site": site}, "plain": {}}
    return from_mapping({"devices": {"clinic": 2, "plain": 1}, "profiles": profiles, **values})


@pytest.mark.parametrize(("site", "port"), [("cone", 4001), ("only443", 443), ("only443tls", 443)])
def test_every_site_can_reach_the_bootstrap_node(site: str, port: int) -> None:
    made = plan(fleet_behind(site), a_machine())
    assert [peer.site for peer in made.peers] == [site, site, ""]
    assert (made.bootstrap_port, made.not_enforced) == (port, ())
    assert all(IPv4Address(peer.address) in sites.PUBLIC for peer in made.peers)
    assert made.peers[0].router.host_address(1) != made.peers[1].router.host_address(1)


@pytest.mark.parametrize(
    ("backend", "why"), [("docker", "the back end netns"), ("netns", "install nftables")]
)
def test_the_plan_says_why_there_are_no_sites(backend: str, why: str) -> None:
    made = plan(
        fleet_behind("only443", backend=backend), a_machine(why_no_sites="install nftables")
    )
    assert told(made, why)
    assert not any(peer.site for peer in made.peers)


def test_an_unknown_site_is_refused() -> None:
    with pytest.raises(DescriptionError, match=r"profiles\.clinic\.site .* did you mean only443"):
        fleet_behind("only433")
