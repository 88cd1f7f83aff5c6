"""A peer restarts with a damaged checkpoint."""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ChunkReceived, RoundStarted
from p2pfl_torrent.peer.weights.state_fetcher import StateFetcher
from p2pfl_torrent.protocols.state_protocol import State
from p2pfl_torrent.store import StoreError
from tests.peer.disks import overwrite
from tests.peer.swarms import NUM_CHUNKS, Member, all_done, at_once, config, until

DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "cut short": lambda data: data[: len(data) // 2],
    "empty": lambda data: b"",
    "a flipped bit": lambda data: data[:-100] + bytes([data[-100] ^ 4]) + data[-99:],
    "a flipped bit in its head": lambda data: data[:20] + bytes([data[20] ^ 1]) + data[21:],
}
SECTIONS = {"federate": {"total_round_num": 3}}


class StoppedPeer:
    """Two peers. The second stops in a round, while the first trains until ``release`` is set."""

    def __init__(self, directory: Path, stops_in: int = 2, sections=SECTIONS) -> None:
        self._sections = sections
        self._directory = directory
        self._stops_in = stops_in
        self.release = trio.Event()
        self.gone = trio.Event()
        self.first = self.member(1, [])

    def member(self, number: int, bootstrap: list[str]) -> Member:
        return Member(
            config(2, bootstrap, str(self._directory / str(number)), self._sections), number
        )

    async def stay(self, member: Member, round: int) -> None:
        if round == self._stops_in:
            await self.release.wait()

    async def run_second(self) -> None:
        """Run the second peer until it begins that round, then stop it as if it was killed."""
        await until(lambda: bool(self.first.peer.addrs))
        with trio.CancelScope() as scope:

            async def die(member: Member, round: int) -> None:
                if round == self._stops_in:
                    # The first peer may still lack this one's last update.
                    await until(lambda: len(self.first.reports) == round - 1)
                    scope.cancel()
                    await trio.lowlevel.checkpoint()

            await self.member(2, list(self.first.peer.addrs)).take_part(die)
        self.gone.set()

    def damage(self, how: str) -> bytes:
        """Damage the second peer's checkpoint, and return its previous content."""
        path = self._directory / "2" / "checkpoints" / "round-1.safetensors"
        original = path.read_bytes()
        overwrite(path, DAMAGES[how](original))
        return original


@pytest.mark.thorough
@pytest.mark.parametrize("how", DAMAGES)
async def test_a_damaged_checkpoint_is_downloaded_again(how: str, tmp_path: Path) -> None:
    peers = StoppedPeer(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        await peers.run_second()
        original = peers.damage(how)
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, at_once)
        await until(lambda: bool(again.events_of(RoundStarted)))
        path = tmp_path / "2" / "checkpoints" / "round-1.safetensors"
        assert path.read_bytes() == original
        await until(lambda: len(peers.first.events_of(ChunkReceived)) == 2 * NUM_CHUNKS)
        peers.release.set()  # now the first peer also merges the second one's update
        await all_done([peers.first, again])
    assert [report.round for report in again.reports] == [2, 3]
    for mine, other in zip(again.reports, peers.first.reports[1:], strict=True):
        assert mine.model_hash == other.model_hash
        assert {owner.status for owner in mine.owners} == {"complete"}


@pytest.mark.thorough
async def test_a_damaged_older_checkpoint_does_not_keep_a_peer_out(tmp_path: Path) -> None:
    peers = StoppedPeer(tmp_path, stops_in=3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        await peers.run_second()
        peers.damage("cut short")
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, at_once)
        await until(lambda: len(peers.first.events_of(ChunkReceived)) == 3 * NUM_CHUNKS)
        peers.release.set()
        await all_done([peers.first, again])
    assert again.reports[-1].model_hash == peers.first.reports[-1].model_hash


@pytest.mark.thorough
async def test_members_that_do_not_answer_are_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They may be restarting too, or have a new address."""
    peers = StoppedPeer(tmp_path)
    claims, num_calls = StateFetcher.ask_claims, 0

    async def late(
        self: StateFetcher, members: Sequence[PeerId], patience: float
    ) -> dict[PeerId, State]:
        nonlocal num_calls
        num_calls += 1
        return await claims(self, members) if num_calls > 2 else {}

    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        await peers.run_second()
        peers.damage("empty")
        monkeypatch.setattr(StateFetcher, claims.__name__, late)
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, at_once)
        await until(lambda: bool(again.events_of(RoundStarted)))
        nursery.cancel_scope.cancel()
    assert again.events_of(RoundStarted)[0].round == 2


@pytest.mark.thorough
@pytest.mark.parametrize("how", DAMAGES)
async def test_without_other_members_the_error_says_what_to_do(
    how: str, tmp_path: Path, clock: MockClock
) -> None:
    peers = StoppedPeer(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, peers.stay)
        await peers.run_second()
        nursery.cancel_scope.cancel()
    peers.damage(how)
    files = (tmp_path / "2" / "checkpoints").iterdir()
    kept = {path: path.read_bytes() for path in files if path.suffix != ".tmp"}  # those are deleted
    clock.rate = 1000.0  # it waits for the other peer before it gives up
    alone = peers.member(2, [])
    with pytest.raises(StoreError) as messages:
        await alone.take_part(at_once)
    assert str(messages.value).endswith(
        "start this peer again while another member runs (network.bootstrap), and it takes the "
        "current model from there."
    )
    assert "\n" not in str(messages.value)
    assert {path: path.read_bytes() for path in kept} == kept


@pytest.mark.thorough
async def test_damage_found_during_the_run_stops_the_peer_with_an_error(
    tmp_path: Path,
) -> None:
    """Its update has been published. After a restart, it gets the others' aggregate."""
    peers = StoppedPeer(tmp_path)
    messages: list[str] = []

    async def exchange_and_stop(member: Member, round: int) -> None:
        if round == 2:
            path = tmp_path / "2" / "checkpoints" / "round-1.safetensors"
            original = path.read_bytes()
            overwrite(path, original[:-1])
            with pytest.raises(StoreError) as error:
                await member.peer.exchange(num_samples=member.num_samples)
            messages.append(str(error.value))
            await until(lambda: len(peers.first.reports) == 2)  # until then, it uploads its update
            scope.cancel()
            await trio.lowlevel.checkpoint()

    async def wait(member: Member, round: int) -> None:
        if round == 3:
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers.first.take_part, wait)
        await until(lambda: bool(peers.first.peer.addrs))
        with trio.CancelScope() as scope:
            await peers.member(2, list(peers.first.peer.addrs)).take_part(exchange_and_stop)
        assert messages[0].endswith("current model from there.")
        again = peers.member(2, list(peers.first.peer.addrs))
        nursery.start_soon(again.take_part, wait)
        await until(lambda: bool(again.events_of(RoundStarted)))
        nursery.cancel_scope.cancel()
    [started] = again.events_of(RoundStarted)
    merged = peers.first.reports[1]
    assert (started.round, started.model_hash) == (3, merged.model_hash)
    assert [owner.status for owner in merged.owners] == ["complete"] * 2  # no update was lost
