"""Real peers tell different calls of ``sum`` apart, at one site and between sites."""

from functools import partial

import pytest

from p2pfl_torrent import P2PFLWarning, Peer, SumError
from p2pfl_torrent.core.value_sums.call import SumCall
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.core.value_sums.origins import Fingerprint, Origin
from p2pfl_torrent.core.value_sums.places import Stage
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from tests.peer.sites import SECURE, Sites
from tests.peer.test_sum import AUTO, MODEL, loop


@pytest.fixture
def start(tmp_path):
    """Makes a peer that sums alone. Another call is a restart."""
    config = {"bittorrent.enable": False, "federate.total_round_num": 1}
    return partial(Peer, {**config, "storage.state_dir": str(tmp_path)}, MODEL)


@pytest.mark.thorough
def test_a_restarted_program_may_leave_out_and_add_sums(start):
    def program(*wanted):
        with start() as peer:
            first = 1 in wanted and peer.sum({"n": 1})["n"]
            second = 2 in wanted and peer.sum({"n": 2})["n"]
            third = 3 in wanted and peer.sum({"n": 3})["n"]
        return tuple(filter(None, (first, second, third)))

    for wanted in [(2,), (3,), (1, 2, 3), (1, 3)]:
        assert program(*wanted) == wanted


@pytest.mark.thorough
def test_other_values_get_the_stored_sum_with_a_warning_and_a_new_name_a_new_sum(start):
    def program(n, **options):
        with start() as peer:
            return peer.sum({"n": n}, **options)["n"]

    assert program(20) == 20
    with pytest.warns(P2PFLWarning, match="'n' is a stored result"):
        assert program(140) == 20
    with pytest.warns(P2PFLWarning, match="'n' is a stored result"):
        program(20, show={"accuracy": 0.5})
    assert program(140, name="second test set") == 140
    with start() as peer:  # an edited program
        assert peer.sum({"n": 20})["n"] == 20
        with pytest.raises(SumError, match="cannot name a sum"):
            peer.sum({"n": 1}, name=3)


@pytest.mark.filterwarnings("ignore:All 1 rounds")
def test_a_sum_after_a_trainer_is_not_that_of_its_hook(start):
    def train(peer):
        schedule = TrainerSchedule(peer, 1, 10)
        schedule.begin(Training(MODEL, lambda: None, epoch=1, total=1))
        while not schedule.is_over:
            schedule.step(lambda: None)
            peer.sum({"n": 10})
        schedule.end()

    def edited_program():
        with start() as peer:
            train(peer)
            return peer.sum({"n": 500})["n"]

    with start() as peer:
        train(peer)
    assert edited_program() == 500


def test_a_second_loop_over_the_rounds_does_not_repeat_the_first_sum(start):
    with start() as peer:
        for fold in (1, 2):
            for _ in peer.rounds():
                peer.exchange(1)
            assert peer.sum({"n": fold})["n"] == fold


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["", "all"])
async def test_calls_on_different_lines_are_summed_and_warn_unless_named(tmp_path, name):
    async def program(site):
        if site.number:
            total = await site.peer.sum({"n": 1}, name=name)
        else:
            total = await site.peer.sum({"n": 2}, name=name)
        assert total["n"] == 3

    await (sites := Sites(tmp_path, 2, AUTO)).run(MODEL, program=program)
    assert len(sites.warned("on another line")) == (0 if name else 2)


async def test_sites_with_different_programs_are_not_warned(tmp_path):
    async def first(peer):
        assert (await peer.sum({"n": 1}))["n"] == 3

    async def second(peer):
        values = {"n": 2}
        assert (await peer.sum(values))["n"] == 3

    sites = Sites(tmp_path, 2, AUTO)
    await sites.run(MODEL, program=lambda site: (first, second)[site.number](site.peer))
    assert not sites.warned("sum")


@pytest.mark.thorough
async def test_a_site_that_runs_one_line_less_often_is_warned(tmp_path):
    async def program(site):
        for size in [100, 20] if site.number else [20]:
            await site.peer.sum({"n": size})
        await loop(site)

    await (sites := Sites(tmp_path, 3, AUTO)).run(MODEL, program=program)
    assert len(sites.warned("has made fewer sums of 'n'")) == 1
    assert len(sites.warned("lacks the values of 1 of the members")) == 2


@pytest.mark.thorough
async def test_values_that_were_unmasked_are_not_offered_again(tmp_path, monkeypatch):
    find_result = SumCall.find_result

    async def claim_another_call(call):
        result = await find_result(call)
        await call.deliver()
        calls = dict.fromkeys(result.calls, Fingerprint(Origin(name="another")))
        return Result(result.place, True, (), b"", (), {}, calls=calls)

    async def program(site):
        with pytest.raises(SumError, match="helped to unmask"):
            await site.peer.sum({"n": 1})

    monkeypatch.setattr(SumCall, "find_result", claim_another_call)
    await Sites(tmp_path, 3, SECURE).run(MODEL, program=program)


@pytest.mark.parametrize("stage", [Stage.EXCHANGED, Stage.TRAINING], ids=["join", "attach"])
def test_a_sum_after_a_repeated_round_is_not_that_of_the_round_before(start, stage):
    def end_round(n):
        for each in (Stage.EXCHANGED, Stage.TRAINING):
            peer._runner.member.value_sums.places.enter(2, each)
            if each is stage:
                total = peer.sum({"n": n})["n"]
        return total

    with start() as peer, pytest.warns(P2PFLWarning, match="values: the round is repeated"):
        assert list(map(end_round, (10, 100))) == [10, 100]
