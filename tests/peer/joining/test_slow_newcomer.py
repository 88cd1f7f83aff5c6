"""A real peer joins with a download that lasts longer than the members keep its checkpoint."""

import pytest
import trio

from p2pfl_torrent.core.lifecycle.catch_up import QUICK_DOWNLOAD
from p2pfl_torrent.core.user_events import RoundStarted
from p2pfl_torrent.protocols import piece_protocol
from tests.peer.swarms import LAYERS, Member, all_done, at_once, config, swarm, until

BEGINS, ENDS, TOTAL = 2, 6, 9  # the rounds in which the download begins and ends, and the last
WITH_PATCHES = {
    "layers": LAYERS,
    "moments, small disk": {
        **LAYERS,
        "federate": {"mode": "auto", "aggregator": "fedadam"},
        "storage": {"keep_rounds": 0},
    },
}
WITHOUT_PATCHES = {"exact": {"federate": {"mode": "reduce"}}, "swarm": {"federate": {}}}


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_PATCHES | WITHOUT_PATCHES)
async def test_a_newcomer_catches_up_after_a_download_of_several_rounds(
    name, processor_clock, monkeypatch
):
    sections = dict((WITH_PATCHES | WITHOUT_PATCHES)[name])
    sections["federate"] = sections["federate"] | {"total_round_num": TOTAL}
    request_pieces, has_begun = piece_protocol.request_pieces, trio.Event()

    def have_reached(round):
        return all(len(member.reports) >= round - 1 for member in members)

    async def request_slowly(*args):
        if not has_begun.is_set():
            await trio.sleep(QUICK_DOWNLOAD)
        has_begun.set()
        await until(lambda: have_reached(ENDS))
        await request_pieces(*args)

    async def hold(member, round):
        if round == BEGINS:
            await has_begun.wait()
        elif round == ENDS:
            await until(lambda: newcomer.id in member.exchange_driver.machine.live)

    async with swarm(2, before_exchange=hold, **sections) as members, trio.open_nursery() as tasks:
        await until(lambda: have_reached(BEGINS))
        monkeypatch.setattr(piece_protocol, "request_pieces", request_slowly)
        newcomer = Member(config(2, list(members[0].peer.addrs), "", sections), 3)
        tasks.start_soon(newcomer.take_part, at_once)
        await all_done([*members, newcomer])
    first = newcomer.events_of(RoundStarted)[0]
    assert first.round == (ENDS if name in WITH_PATCHES else BEGINS)
    assert first.model_hash == members[0].reports[first.round - 2].model_hash
    assert len({each.reports[-1].model_hash for each in (*members, newcomer)}) == 1
    for report in members[0].reports[ENDS + 1 :]:
        assert newcomer.id in {owner.owner for owner in report.owners if owner.merged}
