"""When a site has no data, fails or is stopped, the others learn who it is, and lose little."""

import queue
import threading
import warnings
from contextlib import suppress

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, ConfigError, Peer, PeerConfig, PeerStoppedError, UpdateError
from p2pfl_torrent.wording import short_id
from tests.peer.sites import SECURE, STOP, Sites, nudge
from tests.peer.swarms import TEST_TIMEOUT, until


@pytest.mark.thorough
async def test_a_secure_sum_names_the_site_without_data(tmp_path):
    run = Sites(tmp_path, 3, SECURE)
    await run.run(nn.Linear(8, 8), samples=lambda number, round: 0 if number == 2 else 10)
    cause = "had no update, as with num_samples 0 or after a restart, and a secure sum needs 3"
    assert len(run.warned(f"because {short_id(run.ids[2])} {cause}")) == 2
    assert len(run.warned(f"because this site {cause}")) == 1
    assert not run.warned("deadline at every peer")


@pytest.mark.thorough
async def test_a_site_that_is_stopped_and_returns_costs_one_secure_sum(tmp_path):
    """With a deadline, the others begin the exchange while it still trains."""
    settings = {"federate": {"total_round_num": 3}, "bittorrent": {"linger": 0, "timeout": 60}}
    run, sites = Sites(tmp_path, 3, SECURE, settings), {}

    def are(round, phase):
        states = (sites[number].peer.statistics() for number in (0, 1))
        return all((state.round, state.phase) == (round, phase) for state in states)

    async def train(site, round):
        sites[site.number] = site
        await nudge(site, round)
        if (site.number, round) == (2, 2):
            await until(lambda: are(2, "exchanging"))
            nursery.start_soon(start_again, site)
            return STOP
        return None

    async def start_again(site):
        await until(lambda: are(3, "joining"))
        await site.has_left.wait()
        config = site.peer._runner.config.with_values(network__bootstrap=sites[0].peer.addrs[:1])
        async with AsyncPeer(config, nn.Linear(8, 8)) as peer:
            await until(lambda: are(3, "exchanging"))
            assert (
                sites[0].peer._runner.member.life.machine.live[run.ids[2]] == 3
            )  # it is waited for
            await peer.exchange(10)

    async with trio.open_nursery() as nursery:
        first, *_ = await run.run(nn.Linear(8, 8), train)
    assert [len(report.counted) for report in first.reports.values()] == [3, 0, 3]
    leaver = short_id(run.ids[2])
    assert run.warned(f"{leaver} has left, because its program ended its loop. Nothing is")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (UpdateError, "is away, because it could not share its update"),
        (ZeroDivisionError, "is away, because its program raised an error"),
        (SystemExit, "was stopped. Nothing is averaged until 2 members run"),
    ],
)
def test_a_site_that_waits_is_told_at_once_who_has_left_and_why(error, cause):
    config = PeerConfig().with_values(
        federate__mode="auto", federate__client_num=2, federate__wait_timeout=10 * TEST_TIMEOUT
    )
    addresses, told, left = queue.Queue(), queue.Queue(), []

    def other_site():
        model, own = nn.Linear(2, 2), config.with_values(network__bootstrap=[addresses.get()])
        with suppress(error), Peer(own, model) as peer:
            left.append(peer.peer_id)
            peer.exchange(1)
            has_exchanged.wait(TEST_TIMEOUT)
            if error is not UpdateError:
                raise error
            model.bias.data[0] = torch.nan
            peer.exchange(1)

    def exchange():
        with suppress(PeerStoppedError):
            peer.exchange(1)

    has_exchanged, other = threading.Event(), threading.Thread(target=other_site)
    waiting = threading.Thread(target=exchange)
    other.start()
    with warnings.catch_warnings(), suppress(KeyboardInterrupt):
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: told.put(str(message))
        with Peer(config, nn.Linear(2, 2), on_address=addresses.put) as peer:
            peer.exchange(1)
            has_exchanged.set()
            other.join()
            waiting.start()
            while "In round 2" not in (warning := told.get(timeout=TEST_TIMEOUT)):
                pass
            raise KeyboardInterrupt
    waiting.join()
    assert short_id(left[0]) in warning
    assert cause in warning
    assert warning.endswith("give it this site's address and the secret.")


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore")
async def test_observers_at_infinity_are_refused_before_the_training(tmp_path):
    model = nn.Sequential(nn.Linear(8, 8), torch.ao.quantization.MinMaxObserver())
    with pytest.raises(BaseException) as raised:  # noqa: PT011 - a group of the sites' errors
        await (run := Sites(tmp_path / "a", 3, SECURE)).run(model)
    assert raised.group_contains(ConfigError, match=r"1\.min_val and 1\.max_val begin at infinity")
    assert not any(site.starts for site in run.running.values())
    model(torch.ones(1, 8))
    sites = await Sites(tmp_path / "b", 3, SECURE).run(model)
    assert len(sites[0].reports[2].counted) == 3
