"""``sum`` at real peers."""

from contextlib import aclosing

import numpy as np
import pytest
import torch
import trio

from p2pfl_torrent import Peer, SumError
from p2pfl_torrent.core.value_sums.attendance import SumAttendance
from p2pfl_torrent.core.value_sums.call import SumCall
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from tests.peer.sites import NOISE, SECURE, Sites, nudge

AUTO = {"federate": {"mode": "auto"}}
MODEL = torch.nn.Linear(4, 2)


async def loop(site):
    async with aclosing(site.peer.rounds()) as rounds:
        async for round in rounds:
            await nudge(site, round)
            await site.peer.exchange(10)


async def outcome(site, values):
    try:
        return await site.peer.sum(values)
    except SumError as error:
        return str(error)


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [AUTO, SECURE], ids=["auto", "masked"])
async def test_sums_are_exact_keep_their_types_and_survive_a_restart(tmp_path, settings):
    sites, results = Sites(tmp_path, 3, settings), []
    names = {"swarm": {"sites": dict(zip("abc", sites.ids, strict=True))}}

    async def program(site):
        k = site.number
        values = {
            "n": 2**52 + k,
            "cancelling": np.array([1e20, 1.0, -1e20])[k],
            "mixed": [0, 0.25, 1][k],
            "mask": np.array([True, k == 0]),
            "x": torch.full((2, 2), k + 0.5, dtype=torch.bfloat16, requires_grad=True),
        }
        first = await site.peer.sum(values, show={"k": k} if k else None)
        await loop(site)
        results.append((first, await site.peer.sum({"k": k})))

    await sites.run(MODEL, program=program, changes=lambda _: names)
    assert not sites.warned("sum lacks")
    alone = {**names, "bittorrent": {"linger": 0}}
    await sites.run(MODEL, program=program, only=[1], changes=lambda _: alone)
    assert len(results) == 4
    for first, last in results:
        assert list(first) == ["n", "cancelling", "mixed", "mask", "x"]
        assert (first["n"], first["cancelling"], first["mixed"]) == (3 * 2**52 + 3, 1.0, 1.25)
        assert (type(first["n"]), first["mask"].dtype) == (int, np.int64)
        assert first["mask"].tolist() == [3, 1]
        assert torch.equal(first["x"], torch.full((2, 2), 4.5, dtype=torch.float64))
        assert (first.members, first.by_site) == (("a", "b", "c"), {"b": {"k": 1}, "c": {"k": 2}})
        assert dict(last) == {"k": 3}


@pytest.mark.thorough
async def test_a_site_that_only_validates_counts_and_the_report_has_its_scores(tmp_path):
    sites, run_dir = Sites(tmp_path, 3, AUTO), tmp_path / "logs" / "run-a"

    async def program(site):
        async with aclosing(site.peer.rounds()) as rounds:
            async for round in rounds:
                await site.peer.exchange(0 if site.number == 2 else 10)
                shown = {"dice": round / 4, "auc": np.nan} if site.number == 2 else None
                assert (await site.peer.sum({"n": site.number}, show=shown))["n"] == 3

    def changes(number):
        names = {"swarm": {"sites": dict(zip("abc", sites.ids, strict=True))}}
        return names if number else {**names, "storage": {"run_dir": str(run_dir)}}

    await sites.run(MODEL, program=program, changes=changes)
    run = load_run(run_dir.parent)
    page = html_page(run, [])
    assert run.unreadable_lines == 0
    assert "<td>1</td><td>c</td><td>0.250</td></tr>\n<tr><td>2</td><td>c</td><td>0.500</td>" in page


@pytest.mark.thorough
async def test_a_sum_of_the_largest_size_is_masked_and_exact(tmp_path):
    async def program(site):
        total = await site.peer.sum({"x": np.arange(300_000) / 8 - site.number})
        assert np.array_equal(total["x"], 3 * np.arange(300_000) / 8 - 3)

    await Sites(tmp_path, 3, SECURE).run(MODEL, program=program)


@pytest.mark.thorough
async def test_a_site_with_another_shape_gets_an_error_and_the_others_a_warning(tmp_path):
    sites, results = Sites(tmp_path, 3, AUTO), {}

    async def program(site):
        values = {"n": 1, "labels": np.ones(9 if site.number == 2 else 10, int)}
        results[site.number] = await outcome(site, values), await outcome(site, {"n": 1})

    await sites.run(MODEL, program=program)
    assert "This site passed 'labels' of shape (9,)" in results[2][0]
    assert "passed 'labels' of shape (10,)" in results[2][0]
    assert results[0][0]["n"] == results[1][0]["n"] == 2
    assert len(sites.warned("'labels' of shape (9,) in place of 'labels' of shape (10,)")) == 2
    assert [second["n"] for _, second in results.values()] == [3, 3, 3]


async def test_two_sites_with_different_names_both_get_an_error(tmp_path):
    async def program(site):
        error = await outcome(site, {["loss", "error"][site.number]: 1.0})
        assert "'loss'" in error
        assert "'error'" in error

    await Sites(tmp_path, 2, AUTO).run(MODEL, program=program)


@pytest.mark.thorough
@pytest.mark.seeds(30)
async def test_a_site_without_values_gets_the_sum_and_a_cancelled_call_is_repeated(tmp_path):
    sites, has_cancelled = Sites(tmp_path, 3, AUTO), trio.Event()

    async def program(site):
        if site.number == 1:
            with trio.move_on_after(0.1) as scope:
                await site.peer.sum({"n": 100})
            assert scope.cancelled_caught
            has_cancelled.set()
        await has_cancelled.wait()
        total = await site.peer.sum({"n": site.number} if site.number else {})
        assert (dict(total), total.members) == ({"n": 3}, tuple(sorted(sites.ids[1:])))

    await sites.run(MODEL, program=program)


@pytest.mark.thorough
@pytest.mark.parametrize("arrives_again", [False, True], ids=["early offer", "delayed offer"])
async def test_a_lead_does_not_sum_new_values_under_the_offer_of_a_cancelled_call(
    arrives_again, tmp_path, monkeypatch
):
    sites, is_offered, is_repeated = Sites(tmp_path, 3, AUTO), trio.Event(), trio.Event()
    lead, cancels, _ = sorted(sites.ids)
    record, to_ask = SumAttendance.record, SumAttendance.to_ask
    pause = SumCall._pause
    offers = []
    has_arrived = trio.Event()

    def record_and_tell(self, member, offer):
        record(self, member, offer)
        if (self._local, member) == (lead, cancels):
            offers.append(offer)
            is_offered.set()

    async def receive_first_offer_and_pause(self):
        """The lead pauses after it has been declined. A request may have been under way so long."""
        if arrives_again and self._local == lead and not has_arrived.is_set():
            has_arrived.set()
            await self.answer(cancels, offers[0])
        await pause(self)

    def hold_back_offers(self, now):
        return [] if self._local == cancels else to_ask(self, now)

    monkeypatch.setattr(SumAttendance, "record", record_and_tell)
    monkeypatch.setattr(SumAttendance, "to_ask", hold_back_offers)
    monkeypatch.setattr(SumCall, "_pause", receive_first_offer_and_pause)

    async def program(site):
        if sites.ids[site.number] == cancels:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(site.peer.sum, {"n": 100})
                await is_offered.wait()
                nursery.cancel_scope.cancel()
            is_repeated.set()
        elif sites.ids[site.number] != lead:
            await is_repeated.wait()
        assert (await site.peer.sum({"n": 1}))["n"] == 3

    await sites.run(MODEL, program=program)
    assert not sites.warned("sum")


@pytest.mark.thorough
async def test_after_the_loop_a_lead_does_not_wait_for_a_member_that_has_left_with_the_result(
    tmp_path, monkeypatch
):
    sites = Sites(tmp_path, 3, AUTO)
    send = SumCall._send
    held_back = []

    def hold_back_results(self, member, request, then):
        """The last member gets the result only in response to its own offer."""
        if isinstance(request, Result) and member == max(sites.ids):
            held_back.append(request)
            return False
        return send(self, member, request, then)

    async def program(site):
        await loop(site)
        with trio.fail_after(30):
            assert (await site.peer.sum({"n": 1}))["n"] == 3

    monkeypatch.setattr(SumCall, "_send", hold_back_results)
    await sites.run(MODEL, program=program)
    assert held_back


@pytest.mark.thorough
async def test_too_few_members_raise_outside_the_loop_and_warn_inside_it(tmp_path):
    sites = Sites(tmp_path, 3, SECURE)

    async def program(site):
        if site.number:
            assert "only 2 of the 3 members" in await outcome(site, {"n": 1})
        async with aclosing(site.peer.rounds()) as rounds:
            async for round in rounds:
                if site.number:
                    total = await site.peer.sum({"n": 1})
                    assert (total["n"], total.members) == (1, (site.peer.peer_id,))
                await nudge(site, round)
                await site.peer.exchange(10)

    await sites.run(MODEL, program=program)
    assert len(sites.warned("has only this site's values")) == 2


async def test_noise_refuses_a_sum(tmp_path):
    async def program(site):
        assert "epsilon" in await outcome(site, {"n": 1})

    await Sites(tmp_path, 2, NOISE).run(MODEL, program=program)


def test_wrong_arguments_are_refused_and_do_not_count_as_a_call():
    wrong = [
        ([1, 2], "must be names with numbers"),
        ({1: 2}, "must be names with numbers"),
        ({"": 2}, "cannot name a value"),
        ({"x": "3"}, "cannot be summed"),
        ({"x": [[1], [2, 3]]}, "cannot be summed"),
        ({"x": 1j}, "cannot be summed"),
        ({"x": torch.empty(1, device="meta")}, "cannot be summed"),
        ({"x": torch.tensor([1.0, torch.nan])}, "contains nan"),
        ({"x": -1e30}, "contains -1e"),
        ({"x": 2**53}, "contains 9"),
        ({"x": np.zeros(300_001)}, "several calls"),
        ({"x": np.zeros((1,) * 9)}, "flatten it"),
    ]
    with Peer({"bittorrent.enable": False}, MODEL) as peer:
        for values, text in wrong:
            with pytest.raises(SumError, match=text):
                peer.sum(values)
        with pytest.raises(SumError, match="single numbers"):
            peer.sum({}, show={"x": [1, 2]})
        assert peer._runner.member.value_sums.places.next.index == 0
        total = peer.sum({"x": -0.1, "none": np.zeros((0, 3))})
        assert (total["x"], total["none"].shape) == (-0.1, (0, 3))
        assert peer.sum({}, show={"x": 1}).by_site == {peer.peer_id: {"x": 1.0}}
