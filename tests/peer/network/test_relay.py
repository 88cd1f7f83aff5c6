"""A relay changes one byte of the data that it passes on: it is detected, banned and replaced."""

from pathlib import Path

import pytest
import trio

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import Reject
from p2pfl_torrent.core.transfer.reputation import ALTERED_BLOCK, FIRST_BAN
from p2pfl_torrent.core.transfer.uploader import Upload
from p2pfl_torrent.core.user_events import BlockRefused, ChunkReceived, MemberChanged, PeerDropped
from tests.peer.swarms import NUM_CHUNKS, Member, all_done, identities, swarm, until

SQUARE = {1: [2, 4], 3: [2, 4]}  # peers 1 and 3 are connected only through 2 and 4


def alter_what_is_relayed(member: Member, owner: PeerId, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change one byte of every piece that this member sends of the owner's chunks."""
    store, registry = (
        member.swarm_member.stored.store,
        member.exchange_driver.machine.registry,
    )
    read = store.read

    def altered(update: UpdateId, chunk: int, offset: int, into: memoryview) -> None:
        read(update, chunk, offset, into)
        if registry[update].manifest.owner == owner:
            into[len(into) // 2] ^= 1

    monkeypatch.setattr(store, read.__name__, altered)


def serve_nothing_to(
    member: Member, neighbour: PeerId, until: trio.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Delay the neighbour's requests until the event is set."""
    machine = member.exchange_driver.machine
    next_upload = machine.next_upload

    def next_upload_later(peer: PeerId, now: float) -> Upload | Reject | None:
        return next_upload(peer, now) if peer != neighbour or until.is_set() else None

    monkeypatch.setattr(machine, next_upload.__name__, next_upload_later)


@pytest.mark.thorough
async def test_a_changed_block_is_refused_and_fetched_from_another_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, relay, _, other = ids = identities(tmp_path, 4)
    altering, refused = trio.Event(), trio.Event()

    async def before_exchange(member: Member, round: int) -> None:
        if member.id == relay and round == 1:
            alter_what_is_relayed(member, owner, monkeypatch)
            altering.set()
        elif member.id == owner and round == 1:
            await altering.wait()
            # At first, the victim can request these chunks only from the relay.
            serve_nothing_to(member, other, refused, monkeypatch)

    async with swarm(
        4,
        before_exchange=before_exchange,
        state_dirs=tmp_path,
        federate={
            "total_round_num": 3
        },  # after the last round, peers do not wait for those that have left
        topology={"type": "custom", "custom_graph": SQUARE, "members": ids},
    ) as members:
        a, _, c, d = members
        await until(lambda: c.events_of(BlockRefused) != [])
        refused.set()
        a.exchange_driver._wake_writers()
        await all_done(members)
    for member in members:
        assert [report.round for report in member.reports] == [1, 2, 3]
        for report, first in zip(member.reports[:2], a.reports, strict=False):
            assert report.closed_by == "complete"
            assert report.completeness == 1.0
            assert report.model_hash == first.model_hash
            assert {owner.owner for owner in report.owners} == set(ids)
            assert {owner.status for owner in report.owners} == {"complete"}
    # The banned relay is still a member: its updates arrive through others, and it counts as alive.
    changes = {event.change for member in members for event in member.events_of(MemberChanged)}
    assert changes - {"suspected", "returned"} == {"joined", "left"}  # a ban may cut off a ping
    (refusal,) = c.events_of(BlockRefused)
    assert (refusal.sender, refusal.owner, refusal.round) == (relay, owner, 1)
    (dropped,) = c.events_of(PeerDropped)
    assert (dropped.peer, dropped.seconds) == (relay, FIRST_BAN * 2 ** (ALTERED_BLOCK - 1))
    assert "altered" in dropped.reason
    received = [event for event in c.events_of(ChunkReceived) if event.round < 3]
    assert len(received) == 2 * 3 * NUM_CHUNKS
    assert {event.source for event in received if event.owner == owner} == {other}
    assert {event.source for event in received if event.round == 2} == {other}
    for honest in (a, d):
        assert not honest.events_of(BlockRefused)
        assert not honest.events_of(PeerDropped)
