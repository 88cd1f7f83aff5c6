"""A program that calls ``torch.set_flush_denormal(True)`` gets the same averages as all others."""

import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
import trio

from p2pfl_torrent import AsyncPeer, JoinError, Peer, PeerConfig
from p2pfl_torrent.core.round.arithmetic_check import flushes_to_zero
from p2pfl_torrent.learning import subnormals
from tests.peer.sites import SECURE, Sites
from tests.peer.swarms import LAYERS

pytestmark = pytest.mark.skipif(
    not torch.set_flush_denormal(False), reason="this processor cannot flush subnormal numbers"
)


@pytest.fixture(autouse=True)
def _restore_the_setting():
    yield
    torch.set_flush_denormal(False)


@pytest.fixture
def flushing_workers(monkeypatch):
    """Make each of trio's worker threads flush, as if the program had trained in it before."""
    run_sync = trio.to_thread.run_sync

    def flushing(function, *arguments):
        torch.set_flush_denormal(True)
        try:
            return function(*arguments)
        finally:
            torch.set_flush_denormal(False)

    def run_flushing(*arguments, **options):
        return run_sync(flushing, *arguments, **options)

    return lambda: monkeypatch.setattr(trio.to_thread, "run_sync", run_flushing)


def linear(inputs=64):
    model = torch.nn.Linear(inputs, 64, bias=False)
    bits(model).zero_()
    return model


def bits(model):
    """The weights as integers: n stands for n times the smallest float32."""
    return model.weight.detach().view(torch.int32)


@pytest.mark.thorough
def test_a_peer_averages_subnormal_weights_and_leaves_the_setting_to_the_program() -> None:
    addresses = queue.Queue()
    config = PeerConfig().with_values(
        federate__mode="auto",
        federate__client_num=2,
        federate__total_round_num=1,
        chunk__compression="none",
    )

    def site(config, value, flushes):
        torch.set_flush_denormal(flushes)
        model = linear()
        with Peer(config, model, on_address=addresses.put) as peer:
            bits(model).fill_(value)
            peer.exchange(1)
            assert flushes_to_zero() == flushes
        return bits(model).unique().tolist()

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(site, config, 1000, False)
        joining = config.with_values(network__bootstrap=[addresses.get(timeout=60)])
        assert site(joining, 3000, True) == first.result() == [2000]


@pytest.mark.first_level
@pytest.mark.real_time
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("settings", "inputs"),
    [({}, 32768), (LAYERS, 64), (SECURE, 64)],
    ids=["exact, in worker threads", "layers", "secure sums"],
)
async def test_async_peers_end_with_the_same_bits_whichever_threads_flush(
    settings, inputs, flushing_workers, tmp_path
) -> None:
    async def run(name, flushes):
        async def train(site, round):
            bits(site.model).add_(1000 * site.number + 1)
            torch.set_flush_denormal(flushes)

        torch.set_flush_denormal(flushes)
        model = linear(inputs)
        bits(model).fill_(5000)
        one_round = {"federate": {"total_round_num": 1}}
        sites = await Sites(tmp_path / name, 3, settings, one_round).run(model, train)
        assert flushes_to_zero() == flushes
        return [bits(site.model) for site in sites]

    expected = (await run("plain", False))[0]
    assert expected.all()
    flushing_workers()
    assert all(torch.equal(each, expected) for each in await run("flushing", True))


def test_the_setting_returns_when_the_last_peer_of_a_thread_has_left() -> None:
    torch.set_flush_denormal(True)
    first, second = ExitStack(), ExitStack()
    first.enter_context(subnormals.keeping_subnormals())
    second.enter_context(subnormals.keeping_subnormals())
    first.close()
    assert not flushes_to_zero()
    second.close()
    assert flushes_to_zero()


@pytest.mark.real_time
async def test_a_peer_does_not_join_if_flushing_cannot_be_suspended(monkeypatch) -> None:
    monkeypatch.setattr(subnormals, "_set_flushing", lambda is_on: False)
    torch.set_flush_denormal(True)
    with pytest.raises(JoinError, match="rounds very small numbers to zero"):
        async with AsyncPeer(PeerConfig(), linear()):
            raise AssertionError("must not join")
