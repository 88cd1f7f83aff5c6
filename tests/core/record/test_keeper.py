"""When a member stops merging with a neighbour whose record keeps growing."""

from types import SimpleNamespace

import msgspec
import trio

from p2pfl_torrent.core.record.keeper import FIRST_PAUSE, RecordKeeper
from p2pfl_torrent.overlay.identity import verify
from tests.core.record.signed_runs import (
    GENESIS,
    PEERS,
    SPEC,
    entry,
    hash_of,
    receive,
    record_of,
    signed,
)

ROUNDS = 12


class SlowLink:
    """The requests to one neighbour, which wait until the test lets them pass.

    Attributes:
        record: the neighbour's.
        late: entries that the neighbour gets, one with each request.
    """

    now = staticmethod(trio.current_time)

    def __init__(self, late):
        self.record = record_of(signed(entry(ROUNDS), 1))
        self.late = list(late)
        self.waiting = []

    def send(self, member, request, seconds, then):
        self.waiting.append((request, then))

    async def wait(self, seconds):
        self.answer_next()

    def answer_next(self):
        request, then = self.waiting.pop(0)
        if self.late:
            self.record.add(self.late.pop(0))
        then(msgspec.msgpack.encode(receive(self.record, request)))

    def answer_all(self):
        """Answer requests until none follows, and return their number."""
        count = 0
        while self.waiting:
            self.answer_next()
            count += 1
        return count


def keeper_behind(link):
    """Return the keeper of a member that has signed all rounds."""
    runtime = SimpleNamespace(
        now=trio.current_time,
        sleep=trio.sleep,
        neighbours=lambda: [PEERS[1]],
        others=lambda: [PEERS[1]],
    )
    life = SimpleNamespace(
        runtime=runtime,
        round=ROUNDS + 1,
        base_hash=hash_of(ROUNDS),
        last_members=PEERS[:2],
        patience=SimpleNamespace(linger=10.0),
        membership=SimpleNamespace(member_table=PEERS),
        needs_its_links=False,
        has_common_model=True,
    )
    plan = SimpleNamespace(swarm=GENESIS.swarm_id, state=SPEC)
    context = SimpleNamespace(local=PEERS[0], plan=plan)
    stored = [signed(entry(round), 0) for round in range(1, ROUNDS + 1)]
    return RecordKeeper(context, life, link, verify, name="a", stored=stored, store=lambda _: None)


def late_signatures():
    return [signed(entry(round), signer) for signer in (2, 3) for round in range(1, ROUNDS + 1)]


async def begin_one_merge(keeper):
    with trio.move_on_after(1.5 * FIRST_PAUSE):
        await keeper.run()


async def test_a_merge_ends_although_signatures_arrive_faster_than_responses(autojump_clock):
    link = SlowLink(late_signatures())
    await begin_one_merge(keeper_behind(link))
    assert link.answer_all() <= 3  # compare, divide the old rounds, send
    assert link.late


async def test_a_member_that_leaves_merges_until_both_records_are_equal(autojump_clock):
    link = SlowLink(late_signatures())
    keeper = keeper_behind(link)
    await begin_one_merge(keeper)
    await keeper.complete()
    assert not link.late
    assert list(keeper.record) == list(link.record)


async def test_a_member_that_leaves_passes_on_what_it_got_during_an_earlier_merge(autojump_clock):
    link = SlowLink([])
    keeper = keeper_behind(link)
    await begin_one_merge(keeper)
    link.answer_next()
    keeper.record.add(signed(entry(ROUNDS), 2))
    link.answer_all()
    await keeper.complete()
    assert PEERS[2] in link.record.signers(ROUNDS, None)
