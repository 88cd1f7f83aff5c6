"""Real peers with ``federate.secure_sums``."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from p2pfl_torrent.core.round_report import describe_round
from p2pfl_torrent.core.secure_sums.masked_files import HEADER, read_statement
from p2pfl_torrent.core.secure_sums.sum_group import to_bits
from p2pfl_torrent.core.secure_sums.sum_machine import SumMachine
from p2pfl_torrent.core.secure_sums.sum_messages import (
    PROTOCOL_ID,
    Deal,
    DealRequest,
    OpenRequest,
    OwnerList,
    Proof,
    Ready,
    Shares,
    Signatures,
    SignRequest,
    SumRequest,
    SumResponse,
    Unavailable,
    max_sum_message,
)
from p2pfl_torrent.core.user_events import ManifestSeen, PeerDropped
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.peer.node.adapters import open_stream
from p2pfl_torrent.protocols.sum_protocol import request_sums
from p2pfl_torrent.store import Store, StoreError, load_dealt_round, save_dealt_round
from tests.peer.round.test_differential_privacy import clipped, start_of
from tests.peer.round.test_modes import Flat, flat
from tests.peer.swarms import (
    TEST_TIMEOUT,
    BeforeExchange,
    Member,
    all_done,
    at_once,
    claim_start,
    config,
    identities,
    swarm,
    until,
)

pytestmark = pytest.mark.filterwarnings("ignore:federate.secure_sums hides")
DEADLINE = {"bittorrent": {"timeout": TEST_TIMEOUT}}  # so that members mask while others train


def settings(state_dirs: Path, count: int, **federate: Any) -> dict[str, Any]:
    """Create the keys of all members, and return their common configuration."""
    return {
        "federate": {"mode": "reduce", "secure_sums": True, "total_round_num": 1, **federate},
        "security": {"admission": "allowlist", "allow": identities(state_dirs, count)},
    }


class Training:
    """Records the members' weights before each exchange, and then calls ``then``."""

    def __init__(self, then: BeforeExchange = at_once) -> None:
        self.starts: dict[int, Flat] = {}
        self.weights: dict[tuple[int, int], Flat] = {}
        self._then = then

    async def __call__(self, member: Member, round: int) -> None:
        self.starts[round], self.weights[round, member.number] = start_of(member), flat(member)
        await self._then(member, round)

    def average(self, round: int, members: list[Member]) -> Flat:
        weights = [self.weights[round, member.number] for member in members]
        return np.average(weights, axis=0, weights=[member.num_samples for member in members])


def assert_average(model: Flat, expected: Flat) -> None:
    np.testing.assert_allclose(model, expected, atol=1e-5)  # half a step for each of 60 samples


def machine_of(member: Member) -> SumMachine:
    assert member.swarm_member.life.sums is not None
    return member.swarm_member.life.sums.machine


@pytest.fixture
def own_files(monkeypatch: pytest.MonkeyPatch) -> dict[tuple[str, int], bytes]:
    """The first file of each published update, by owner and round."""
    files, publish = {}, Store.publish

    def keep_file(store: Store, manifest) -> None:
        files[manifest.owner, manifest.round] = bytes(store.chunk(manifest.update, 0))
        publish(store, manifest)

    monkeypatch.setattr(Store, "publish", keep_file)
    return files


async def test_all_get_the_weighted_average_and_only_masked_files_travel(
    tmp_path: Path, own_files
) -> None:
    training, sections = Training(), settings(tmp_path, 3, total_round_num=2)
    async with swarm(3, before_exchange=training, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    assert_average(training.starts[2], training.average(1, members))
    assert_average(flat(members[0]), training.average(2, members))
    reports = [report for member in members for report in member.reports]
    assert len({report.model_hash for report in reports}) == 2
    assert {(r.closed_by, r.unsummed, r.values_cut) for r in reports} == {("complete", (), 0)}
    assert {event.num_samples for m in members for event in m.events_of(ManifestSeen)} == {1}
    assert len(own_files) == 6
    for file in own_files.values():  # unmasked words would be below 2**20
        words = np.frombuffer(file, "<u4", offset=HEADER.size)
        assert words.std() == pytest.approx(2**32 / np.sqrt(12), rel=0.15)
    assert load_dealt_round(tmp_path / "1", members[0].swarm_member.genesis.swarm_id) == 2


async def test_reports_warn_of_a_missing_member_and_of_cut_values(tmp_path: Path) -> None:
    async def without_data(member: Member, round: int) -> None:
        member.num_samples = 0 if member.number == 4 else member.num_samples

    training, sections = Training(without_data), settings(tmp_path, 4, secure_range=2.0)
    async with swarm(4, before_exchange=training, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    start = training.starts[1]
    changes = [m.num_samples * (training.weights[1, m.number] - start) for m in members]
    assert_average(flat(members[3]), start + np.clip(changes, -2, 2).sum(axis=0) / 60)
    for member in members:  # one that has signed no list of some chunk must name itself, too
        assert set(member.reports[0].unsummed) in ({members[3].id}, {members[3].id, member.id})
    assert [member.reports[0].values_cut > 0 for member in members] == [True, True, True, False]
    text = describe_round(members[0].reports[0], lambda peer: "D")
    assert "sums lacked D, and comparing" in text
    assert "cut to federate.secure_range" in text


@pytest.mark.slow
async def test_reports_warn_of_a_range_that_is_too_large(tmp_path: Path) -> None:
    training, sections = Training(), settings(tmp_path, 3, secure_range=1e15)
    async with swarm(3, before_exchange=training, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    assert_average(flat(members[0]), training.starts[1])
    assert all(member.reports[0].rounded_to_zero for member in members)
    assert "most changes rounded to 0" in describe_round(members[0].reports[0], str)


async def test_the_noise_is_shared_among_the_members(tmp_path: Path) -> None:
    training, privacy = Training(), {"clip_norm": 2.0, "noise_multiplier": 0.01}
    async with swarm(
        3, before_exchange=training, state_dirs=tmp_path, privacy=privacy, **settings(tmp_path, 3)
    ) as members:
        await all_done(members)
    start = training.starts[1]
    changes = [clipped(weights - start, 2.0) for weights in training.weights.values()]
    noise = 3 * (flat(members[0]) - start) - np.sum(changes, axis=0)
    # Any two members' noise is enough, so the sum has 3/2 of the variance.
    assert noise.std() == pytest.approx(0.02 * np.sqrt(3 / 2), rel=0.05)
    assert [m.reports[0].privacy and m.reports[0].privacy.updates for m in members] == [1, 1, 1]
    assert {member.reports[0].values_cut for member in members} == {0}


@pytest.mark.slow
async def test_members_with_different_models_agree_again(tmp_path: Path) -> None:
    async def diverge(member: Member, round: int) -> None:
        if (member.number, round) == (3, 1):  # as if it had missed an average
            other = {name: array + 1 for name, array in member.swarm_member.start_weights().items()}
            member.swarm_member.stored.checkpoints.save(0, other)
            claim_start(member, bytes(32))
            machine_of(member).begin_round(1, bytes(32))
            has_diverged.set()
        await has_diverged.wait()

    has_diverged = trio.Event()
    training, sections = Training(diverge), settings(tmp_path, 3, total_round_num=2)
    async with swarm(3, before_exchange=training, state_dirs=tmp_path, **sections) as members:
        await all_done(members)
    assert {member.reports[0].counted for member in members} == {()}
    assert {m.reports[0].model_hash for m in members} == {
        members[0].swarm_member.genesis.initial_hash
    }
    assert_average(flat(members[2]), training.average(2, members))


# --- deaths and restarts -----------------------------------------------------------------------


@asynccontextmanager
async def swarm_with_victim(
    state_dirs: Path, sections: dict[str, Any], training: Training
) -> AsyncIterator[tuple[list[Member], Callable[[], None], trio.Nursery]]:
    """Start four members. Yields them, a function that stops the last one, and their nursery."""
    scope = trio.CancelScope()

    async def victim_life(victim: Member) -> None:
        with scope:
            await victim.take_part(training)

    sections["federate"]["client_num"] = 4
    async with (
        swarm(3, before_exchange=training, state_dirs=state_dirs, **sections) as members,
        trio.open_nursery() as nursery,
    ):
        victim = Member(config(4, list(members[0].peer.addrs), str(state_dirs / "4"), sections), 4)
        nursery.start_soon(victim_life, victim)
        yield [*members, victim], scope.cancel, nursery
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("step", [DealRequest, Ready, SignRequest, OpenRequest])
async def test_a_member_may_stop_at_any_step(
    step: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = SumMachine.answer

    def answer_and_stop(machine: SumMachine, other: int, request: SumRequest) -> SumResponse:
        """Stop the victim at the first answered request of this kind that it sends or receives."""
        response = answer(machine, other, request)
        ends = machine.group.members[machine.number], machine.group.members[other]
        is_victim = sections["security"]["allow"][3] in ends
        if is_victim and isinstance(request, step) and not isinstance(response, Unavailable):
            stop()
        return response

    async def stop_after_round_one(member: Member, round: int) -> None:
        if (member.number, round) == (4, 2):  # three members can open a sum without asking it
            stop()

    monkeypatch.setattr(SumMachine, "answer", answer_and_stop)
    training = Training(stop_after_round_one)
    sections = settings(tmp_path, 4, total_round_num=2, absence_timeout=0)
    async with swarm_with_victim(tmp_path, sections, training) as (members, stop, _):
        others = members[:3]
        await all_done(others)
    assert not members[3].done.is_set()
    # Each value is the average with the victim, that without it, or was lost with a list it led.
    possible = [training.average(1, others)]
    if step in (SignRequest, OpenRequest):
        possible += [training.starts[1]]
        possible += [training.average(1, members)] if (1, 4) in training.weights else []
    assert np.abs(np.subtract(possible, training.starts[2])).min(axis=0).max() < 1e-5
    assert_average(flat(members[0]), training.average(2, others))
    assert {member.reports[1].unsummed for member in others} == {(members[3].id,)}


@pytest.mark.slow
async def test_a_member_that_restarts_in_a_round_sits_it_out(tmp_path: Path) -> None:
    async def hold(member: Member, round: int) -> None:
        if member is returned:
            has_returned.set()
            return
        await has_returned.wait()
        assert returned is not None
        life = returned.swarm_member.life
        await until(lambda: (life.round, life.phase) == (round, "exchanging") or life.round == 2)

    has_returned = trio.Event()
    returned: Member | None = None
    training, sections = Training(hold), settings(tmp_path, 4, total_round_num=2) | DEADLINE
    async with swarm_with_victim(tmp_path, sections, training) as (members, stop, nursery):
        await until(lambda: len(training.weights) == 4)
        old = members[3]
        machine_of(old).finish_training()
        await old.swarm_member.life.sums.runtime.wait_until(  # type: ignore[union-attr]
            machine_of(old).is_paired, TEST_TIMEOUT
        )
        stop()
        await until(
            lambda: old.swarm_member.life.phase == "stopped" and len(nursery.child_tasks) == 0
        )
        returned = Member(old.node.config, 4)
        nursery.start_soon(returned.take_part, training)
        await all_done([*members[:3], returned])
    assert_average(training.starts[2], training.average(1, members[:3]))
    assert members[0].reports[0].unsummed == (returned.id,)
    assert_average(flat(returned), training.average(2, [*members[:3], returned]))


def test_a_damaged_record_of_the_last_round_is_an_error(tmp_path: Path) -> None:
    save_dealt_round(tmp_path, b"a", 5)
    assert (load_dealt_round(tmp_path, b"a"), load_dealt_round(tmp_path, b"b")) == (5, 0)
    (tmp_path / "secure-sums.json").write_bytes(b"{")
    with pytest.raises(StoreError, match="delete the file"):
        load_dealt_round(tmp_path, b"a")


# --- requests that a correct member does not send ----------------------------------------------


async def stream_to(sender: Member, receiver: Member) -> ByteStream:
    return await open_stream(sender.node.local.host, receiver.id, receiver.peer.addrs, PROTOCOL_ID)


@pytest.mark.slow
async def test_small_lists_second_lists_and_old_requests_are_refused(
    tmp_path: Path, own_files
) -> None:
    async def hold(member: Member, round: int) -> None:
        if round == 2 and member.number == 4:  # so that round 2 stays open
            await trio.sleep_forever()

    sections = settings(tmp_path, 4, total_round_num=2) | DEADLINE
    async with swarm(4, before_exchange=hold, state_dirs=tmp_path, **sections) as members:
        owners = members[:3]
        await until(
            lambda: all(m.reports and m.swarm_member.life.phase == "exchanging" for m in owners)
        )
        stream, limit = await stream_to(members[0], members[1]), max_sum_message(1024)

        def statements(round: int) -> Any:
            files = {machine_of(owner).number: own_files[owner.id, round] for owner in owners}
            return tuple(
                read_statement(n, f, (len(f) - HEADER.size) // 4) for n, f in files.items()
            )

        async def signature(round: int, shown: int, listed: list[Member]) -> SumResponse:
            lists = (OwnerList(0, to_bits(machine_of(owner).number for owner in listed)),)
            return await request_sums(stream, SignRequest(round, statements(shown), lists), limit)

        refused = Signatures((b"",))
        assert await signature(1, 1, owners) == Unavailable(is_final=True)
        assert await signature(2, 1, owners) == refused
        assert await signature(2, 2, owners[:2]) == refused
        signed = await signature(2, 2, owners)
        assert isinstance(signed, Signatures)
        assert signed != refused
        proof = Proof(0, ((machine_of(members[1]).number, signed.signatures[0]),) * 3)
        assert await request_sums(stream, OpenRequest(2, (proof,)), limit) == Shares(((),))
        again = await request_sums(stream, DealRequest(2, bytes(32)), limit)
        assert not isinstance(again, Deal)

        await stream.write((limit + 1).to_bytes(4, "big"))
        with suppress(EdgeClosedError):
            await stream.read_exactly(1, TEST_TIMEOUT)
        await until(lambda: bool(members[1].events_of(PeerDropped)))
        assert "about secure sums" in members[1].events_of(PeerDropped)[0].reason


def test_small_groups_are_warned(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="two members together can read it"):
        Member(config(4, [], "", settings(tmp_path, 4)), 1)
