"""Two real peers on this machine train an ordinary model, and end with identical ones."""

import threading
from collections.abc import Callable

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, P2PFLError, Peer, PeerConfig, RoundReport
from tests.peer.swarms import ANY_SECRET

ROUNDS = 2


def config(bootstrap: list[str], **sections: object) -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {
                "mode": "swarm",
                "client_num": 2,
                "total_round_num": ROUNDS,
                "join_timeout": 60.0,
            },
            "network": {"bootstrap": bootstrap},
            **sections,
        }
    )


def own_model(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.BatchNorm1d(64), nn.Linear(64, 3))


def train(model: nn.Module, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        x = torch.randn(16, 8, generator=generator)
        y = torch.randint(0, 3, (16,), generator=generator)
        optimizer.zero_grad()
        loss: torch.Tensor = nn.functional.cross_entropy(model(x), y)
        torch.autograd.backward(loss)
        optimizer.step()


def in_threads(*jobs: Callable[[], None]) -> None:
    """Run jobs in parallel, and raise the first error."""
    errors: list[BaseException] = []

    def guarded(job: Callable[[], None]) -> None:
        try:
            job()
        except BaseException as error:  # noqa: BLE001 - raised in the main thread
            errors.append(error)

    threads = [threading.Thread(target=guarded, args=(job,)) for job in jobs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(100)
    if errors:
        raise errors[0]


def addresses_of(peer: Peer, is_listening: threading.Event, into: list[str]) -> None:
    for event in peer.events():
        if type(event).__name__ == "Joined":
            into.extend(peer.addrs)
            is_listening.set()
            return


def test_blocking_peers_end_with_identical_models() -> None:
    models = [own_model(1), own_model(2)]
    reports: list[list[RoundReport]] = [[], []]
    address: list[str] = []
    is_listening = threading.Event()

    def founder() -> None:
        peer = Peer(config([]), models[0])
        watcher = threading.Thread(target=addresses_of, args=(peer, is_listening, address))
        watcher.start()
        with peer:
            for round in peer.rounds():
                train(models[0], round)
                reports[0].append(peer.exchange(num_samples=10))
        watcher.join()

    def joiner() -> None:
        assert is_listening.wait(60)
        with Peer(config(address), models[1]) as peer:
            for round in peer.rounds():
                train(models[1], 100 + round)
                reports[1].append(peer.exchange(num_samples=30))

    in_threads(founder, joiner)
    for ours, theirs in zip(*reports, strict=True):
        assert ours.model_hash == theirs.model_hash
        assert ours.closed_by == "complete"
        assert ours.completeness == 1.0
        assert [owner.num_samples for owner in ours.owners].count(30) == 1
    assert len(reports[0]) == ROUNDS
    for name, tensor in models[0].state_dict().items():
        assert torch.equal(tensor, models[1].state_dict()[name])


@pytest.mark.real_time
@pytest.mark.thorough
async def test_trio_peers_end_with_identical_models() -> None:
    models = [own_model(1), own_model(2)]
    hashes: list[list[str]] = [[], []]

    async def member(index: int, bootstrap: list[str]) -> None:
        async with AsyncPeer(config(bootstrap), models[index]) as peer:
            async for round in peer.rounds():
                await trio.to_thread.run_sync(train, models[index], 10 * index + round)
                report = await peer.exchange(num_samples=5 + index)
                hashes[index].append(report.model_hash)

    founder = AsyncPeer(config([]), models[0])
    async with trio.open_nursery() as nursery:

        async def run_founder() -> None:
            async with founder as peer:
                async for round in peer.rounds():
                    await trio.to_thread.run_sync(train, models[0], round)
                    hashes[0].append((await peer.exchange(num_samples=5)).model_hash)

        nursery.start_soon(run_founder)
        while not founder.addrs:
            await trio.lowlevel.checkpoint()
        await member(1, [founder.addrs[0]])
    assert hashes[0] == hashes[1]
    assert len(hashes[0]) == ROUNDS


def test_other_terms_are_an_error_that_names_the_difference() -> None:
    async def main() -> None:
        founder = AsyncPeer(config([]), own_model(1))
        async with trio.open_nursery() as nursery:

            async def run_founder() -> None:
                async with founder:
                    raise AssertionError("the second member never comes")

            nursery.start_soon(run_founder)
            while not founder.addrs:
                await trio.lowlevel.checkpoint()
            other = AsyncPeer(
                config([founder.addrs[0]], swarm={"seed": 7}),
                own_model(2),
            )
            with pytest.raises(P2PFLError, match="seed is 7 here and 0 there"):
                async with other:
                    raise AssertionError("must not get in")
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_an_unreachable_bootstrap_node_is_an_error() -> None:
    nobody = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"
    peer = Peer(
        config([nobody + ANY_SECRET], topology={"max_connection_attempts": 1}), own_model(1)
    )
    with pytest.raises(P2PFLError, match="No bootstrap peer could be reached"), peer:
        raise AssertionError("must not get in")


@pytest.mark.thorough
@pytest.mark.parametrize("policy", ["average", "local"])
def test_a_loop_with_overlap_ends_with_the_final_aggregate(policy: str) -> None:
    sections = {
        "federate": {
            "mode": "swarm",
            "client_num": 2,
            "total_round_num": 3,
            "join_timeout": 60.0,
            "overlap": True,
        },
        "chunk": {"norm_policy": policy},
    }
    models = [own_model(1), own_model(2)]
    reports: list[list[RoundReport]] = [[], []]
    address: list[str] = []
    is_listening = threading.Event()

    def member(index: int) -> None:
        if index:
            assert is_listening.wait(60)
        peer = Peer(config(address if index else [], **sections), models[index])
        watcher = threading.Thread(target=addresses_of, args=(peer, is_listening, address))
        if not index:
            watcher.start()
        with peer:
            for round in peer.rounds():
                train(models[index], 100 * index + round)
                reports[index].append(peer.exchange(num_samples=10 + index))
        if not index:
            watcher.join()

    in_threads(lambda: member(0), lambda: member(1))
    rounds = [[(report.round, report.closed_by) for report in each] for each in reports]
    assert rounds == [[(1, "underway"), (1, "complete"), (3, "complete")]] * 2
    excluded = {name for name in models[0].state_dict() if policy == "local" and name[0] == "2"}
    for name, tensor in models[0].state_dict().items():
        if not name.endswith("num_batches_tracked"):  # a count, of as many steps at both
            assert torch.equal(tensor, models[1].state_dict()[name]) != (name in excluded), name
    assert bool((models[0].state_dict()["2.running_var"] > 0).all())
