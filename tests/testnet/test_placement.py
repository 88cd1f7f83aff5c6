"""Plans for an existing Ray cluster come from its machines, not from the one that launches."""

import socket
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from testnet import from_arguments
from testnet.plans import placement
from testnet.plans.description import from_mapping
from testnet.plans.gpu import simulated_gpus
from testnet.plans.placement import ClusterMachine, Demand
from testnet.plans.planning import plan
from testnet.programs.peer_files import thread_variables
from tests.testnet.machines import a_machine
from tests.testnet.test_planning import told

GB = 10**9


def node(name, cores, gpus=0, memory=64 * GB):
    return ClusterMachine(name, name, cores, gpus, memory, cores, gpus)


HEAD = node("head", 0)


def a_fleet(peers, backend="ray", **profile):
    return from_mapping(
        {"backend": backend, "devices": {"site": peers}, "profiles": {"site": profile}}
    )


def planned(cluster, peers, **profile):
    """Plan at a small head without a GPU."""
    return plan(a_fleet(peers, **profile), a_machine(cores=2.0, memory=GB, cluster=tuple(cluster)))


def machines_of(made, cluster):
    places = placement.place({peer.number: Demand.of(peer) for peer in made.peers}, cluster)
    return [places[peer.number].machine.name for peer in made.peers]


def test_peers_get_the_cores_memory_and_gpus_of_the_workers():
    made = planned([HEAD, node("worker", 16, gpus=2)], 2, cpus=8, memory="32 GB", gpu=0.5)
    assert {(peer.limits.cpus, peer.limits.memory) for peer in made.peers} == {(8, 32 * GB)}
    assert [(peer.gpu.device, peer.gpu.thousandths) for peer in made.peers] == [
        ("0", 500), ("1", 500),
    ]  # fmt: skip
    assert not told(made, "this machine")


def test_peers_without_limits_are_spread_by_cores_and_kept_off_the_head(monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    cluster = [HEAD, node("large", 24), node("small", 8)]
    made = planned(cluster, 4)
    assert sorted(machines_of(made, cluster)) == ["large"] * 3 + ["small"]
    assert thread_variables(made, made.peers[0]) == {"OMP_NUM_THREADS": "8"}
    assert machines_of(planned([HEAD], 2), [HEAD]) == ["head"] * 2


def test_the_gpus_of_the_launching_machine_count_only_for_other_back_ends():
    here = a_machine(gpus=simulated_gpus(1), cluster=(node("worker", 4),))
    assert told(plan(a_fleet(1, gpu=0.5), here), "the cluster has no free GPU")
    assert plan(a_fleet(1, "process", gpu=0.5), here).peers[0].gpu


def test_devices_are_reduced_to_what_has_room():
    made = planned([node("worker", 9, gpus=1, memory=4 * GB)], 3, cpus=8, memory="8 GB", gpu=0.5)
    assert {(peer.limits.cpus, peer.limits.memory) for peer in made.peers} == {(3, 4 * GB)}
    assert {peer.gpu.thousandths for peer in made.peers} == {310}
    assert told(made, "should have 8 cores, but gets 3")
    assert told(planned([node("worker", 2)], 3, cpus=1), "no room for the fleet")


def test_peers_go_without_a_gpu_if_its_machine_has_too_few_cores():
    made = planned([node("cpu", 8), node("gpu", 2, gpus=4)], 3, cpus=1, gpu=1.0)
    assert [peer.gpu and peer.gpu.thousandths for peer in made.peers] == [1000, 1000, None]
    assert told(made, "peer-3 train on processors")


@given(
    st.lists(st.tuples(st.integers(0, 8), st.sampled_from([0, 0.3, 1, 2])), min_size=1, max_size=3),
    st.integers(1, 5),
    st.sampled_from([0.5, 1, 3, 8]),
    st.sampled_from([0.1, 0.5, 1.0]),
)
def test_a_fleet_has_room_if_it_has_room_with_the_cores_of_the_head(nodes, peers, cpus, gpu):
    cluster = [replace(node(str(k), c, 2), free_gpus=free) for k, (c, free) in enumerate(nodes)]
    if sum(cores // min(cpus, 2) for cores, _ in nodes) >= peers:
        assert not told(planned(cluster, peers, cpus=cpus, gpu=gpu), "no room for the fleet")


def test_a_cluster_that_does_not_answer_still_gives_a_plan(monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("RAY_ADDRESS", f"127.0.0.1:{closed.getsockname()[1]}")
        here = from_arguments.with_cluster(a_machine(), a_fleet(2))
    assert told(plan(a_fleet(2), here), "This plan is for this machine, not the cluster.")
