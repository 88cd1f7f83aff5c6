"""Sites agree, and hand the result over to their run."""

import random
from pathlib import Path

import numpy as np
import pytest
import trio

from p2pfl_torrent import JoinRefused, WarningIssued
from p2pfl_torrent.cli import main
from p2pfl_torrent.core.agreement import messages
from p2pfl_torrent.core.agreement.table import Statistics
from p2pfl_torrent.core.value_sums.messages import Pads, Values
from p2pfl_torrent.peer.agreement.collecting import Contribution
from p2pfl_torrent.peer.agreement.site_input import SiteInput
from p2pfl_torrent.peer.node import agreement_requests
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.local_peer import open_local_peer
from p2pfl_torrent.runlog.run_reader import load_run
from tests.peer.agreement.studies import KINDS, open_study, until
from tests.peer.consortium import config_of, init

pytestmark = pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def responses(monkeypatch):
    """Records all responses that sites receive."""
    received = []
    send = agreement_requests.send

    async def send_and_record(*arguments):
        received.append(response := await send(*arguments))
        return response

    monkeypatch.setattr(agreement_requests, "send", send_and_record)
    return received


@pytest.mark.parametrize("kind", KINDS)
async def test_the_run_waits_for_a_site_that_builds_its_model_for_long(request, kind, responses):
    async with open_study(request, kind) as study:
        first = study.sites[0]
        first.building_seconds = 12
        await study.start()
        await study.check_one_model()
    assert first.result.names == {"classes": ("a", "b", "c", "common")}
    ages = np.concatenate([site.table["age"] for site in study.sites])
    pooled = Statistics.decode(first.result.statistics)
    assert np.ravel(pooled[:3]) == pytest.approx([30, ages.mean(), ages.var()])
    sent = [each.data for each in responses if isinstance(each, Values)]
    assert {np.float64(10).tobytes() in data for data in sent} == {kind != "secure"}


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS)
async def test_a_site_is_killed_between_agree_and_round_2(request, kind, responses):
    moments = [
        lambda: True,
        lambda: any(isinstance(each, messages.Offer) for each in responses),
        lambda: any(isinstance(each, Values) for each in responses),
        lambda: any(isinstance(each, messages.Result) for each in responses),
        lambda: any(site.result for site in study.sites),
        lambda: any(site.reports for site in study.sites),
    ]
    async with open_study(request, kind) as study:
        study.keys["federate.absence_timeout"] = 120  # such short rounds would wait for nobody
        await study.start()
        await until(random.choice(moments))
        await trio.sleep(random.random() ** 4 / 2)
        victim = random.choice(study.sites)
        await victim.kill()
        await trio.sleep(random.choice([0, 3, 70]))
        victim.start()
        await study.check_one_model()


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["secure", "relay"])
async def test_a_latecomer_gets_the_result_unless_it_has_a_new_name(request, kind):
    async with open_study(request, kind, 4) as study:
        study.keys |= {"federate.client_num": 3, "federate.total_round_num": 5}
        if kind == "secure":
            study.keys["federate.secure_absent"] = 1
        *early, late = study.sites
        for site in study.sites:
            site.training_seconds = 10
        await study.start(*early)
        await until(lambda: early[0].reports)
        late.start()
        await study.ended(late)
        assert "already agreed on names['classes'] without 'd'" in late.error
        late.classes = ["common"]
        late.start()
        await study.check_one_model()
        assert late.id not in late.result.owners


@pytest.mark.thorough
async def test_more_sites_than_expected_get_one_result(request):
    async with open_study(request, "address", 4) as study:
        study.keys["federate.client_num"] = 2
        for site in study.sites:
            site.classes = ["common"]
            site.training_seconds = 5
        await study.start()
        await study.check_one_model()


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["files", "relay"])
@pytest.mark.parametrize("has_died", [False, True])
async def test_two_latecomers_agree_anew_only_if_the_run_has_died(
    request, monkeypatch, kind, has_died
):
    send = agreement_requests.send

    async def fetch_slowly(host, site, addresses, message):
        await trio.sleep(5 * isinstance(message, messages.Fetch))
        return await send(host, site, addresses, message)

    async with open_study(request, kind, 4) as study:
        study.keys |= {"federate.client_num": 2, "federate.min_members": 2}
        a, b, c, d = study.sites
        a.training_seconds = b.training_seconds = 20
        c.classes = d.classes = ["common"]
        await study.start(a, b)
        await until(lambda: a.reports)
        if has_died:
            await a.kill()
            await b.kill()
        monkeypatch.setattr(agreement_requests, "send", fetch_slowly)
        await study.start(c, d)
        with trio.fail_after(120):
            await until(lambda: c.result and d.result)
        assert c.result == d.result
        assert (c.result != a.result) == has_died


async def test_a_site_learns_that_a_text_has_cost_it_a_column(request):
    async with open_study(request, "files", 2) as study:
        a, b = study.sites
        a.table["notes"] = [None] * 10
        b.table["notes"] = [1] * 9 + ["?"]
        await study.start()
        await study.ended()
    assert "an empty column counts as numeric" in a.error
    assert "This site has texts or dates in 'notes'" in b.error


@pytest.mark.thorough
async def test_changed_input_is_not_masked_again_after_a_failed_attempt(
    request, monkeypatch, responses
):
    monkeypatch.setattr(Contribution, "pads", lambda *_: messages.Declined())
    async with open_study(request, "secure") as study:
        study.keys["federate.join_timeout"] = 10
        await study.start()
        await study.ended()
        assert any("attempt to agree failed" in "".join(site.printed) for site in study.sites)
        responses.clear()
        study.sites[0].table["age"][0] += 1
        await study.start()
        await study.ended()
    assert not any(isinstance(each, Values) for each in responses)


async def test_a_restart_without_the_call_is_warned(request):
    async with open_study(request, "files", 2) as study:
        a, b = study.sites
        a.classes = b.classes
        await study.start()
        await study.check_one_model()
        a.calls_agree = False
        await study.start()
        await study.ended()
    for site in (a, b):
        warnings = [each for each in site.events.drain() if isinstance(each, WarningIssued)]
        assert any("has not called agree" in each.message for each in warnings) == (site is a)


async def test_all_sites_learn_which_one_lacks_a_column(request, responses):
    async with open_study(request, "files") as study:
        a, b, c = study.sites
        a.table["pulse"] = b.table["pulse"] = np.ones(10)
        await study.start()
        await study.ended()
    assert all(f"{c.id} lacks 'pulse'" in site.error for site in study.sites)
    assert not any(isinstance(each, Values) for each in responses)


async def test_a_site_without_secure_sums_gets_no_values(request, responses):
    async with open_study(request, "secure") as study:
        study.sites[0].keys["federate.secure_sums"] = False
        await study.start()
        await study.ended()
    assert all("differ in federate.secure_sums" in site.error for site in study.sites)
    assert not any(isinstance(each, Values) for each in responses)


async def test_a_site_helps_to_unmask_one_set_of_owners_also_after_a_restart():
    init(*"abcd", options="--secure-sums")

    async def start(name):
        config = config_of(name, {"federate.secure_absent": 1})
        async with open_local_peer(config, EventFeed(), Path(config.state_dir)) as local:
            return Contribution(local, SiteInput(None, {"n": 1}, None, None))

    def keys(*sites):
        return sorted((site.offer.key for site in sites), key=lambda key: key.owner)

    a, b, c, d = [await start(name) for name in "abcd"]
    assert await a.values(()) == await a.values(keys(a, b)) == messages.Declined()
    assert isinstance(a.pads(keys(a, b, c)), Pads)
    a = await start("a")
    assert a.pads(keys(a, b, c, d)) == messages.Declined()
    assert isinstance(a.pads(keys(a, b, c)), Pads)


async def test_the_wait_has_a_limit_and_names_the_missing_site(request):
    async with open_study(request, "files") as study:
        study.keys["federate.join_timeout"] = 10
        a, b, c = study.sites
        await study.start(a, b)
        await study.ended(a, b)
    assert "waits up to 10 s to agree: 1 of 3 sites are here; missing: b and c" in a.printed
    assert "within 10 s (federate.join_timeout)" in a.error
    assert c.id in a.error.partition("missing: ")[2]


@pytest.mark.parametrize("kind", ["files", "relay"])
async def test_both_sides_learn_that_the_first_site_omits_the_call(request, kind):
    async with open_study(request, kind, 2) as study:
        a, b = study.sites
        a.calls_agree = False
        await study.start(a)
        await trio.sleep(10)
        await study.start(b)
        await study.ended(b)
        assert f"{a.id} has begun the run without p2pfl_torrent.agree" in b.error
        await trio.sleep(5)
        [refusal] = [each for each in a.events.drain() if isinstance(each, JoinRefused)]
        assert "Call p2pfl_torrent.agree at every site" in refusal.reason


async def test_a_later_site_that_omits_the_call_can_correct_that(request):
    async with open_study(request, "address", 2) as study:
        a, b = study.sites
        b.calls_agree = False
        await study.start()
        await study.ended(b)
        assert "make the same call at this site" in b.error
        assert f"{b.id} was refused: its program must call agree, too" in a.printed
        b.calls_agree = True
        b.start()
        await study.check_one_model()


@pytest.mark.thorough
async def test_next_keeps_the_result_and_fresh_drops_it(request):
    async with open_study(request, "files") as study:
        a, b, c = study.sites
        assert main(["next", "swarm.yaml", "--drop=c", "--fresh"]) == 0  # before any round
        study.run = "-2"
        await study.start(a, b)
        await study.check_one_model(a, b)

        assert main(["next", "swarm-2.yaml", f"--add=c={c.id}@{c.ip}:4001"]) == 0
        study.run = "-3"
        a.table["age"] += 1
        c.classes = ["common"]
        await study.start()
        await study.check_one_model()
        assert ["has changed" in site.printed[-1] for site in study.sites] == [True, False, False]

        assert main(["next", "swarm-3.yaml", "--fresh"]) == 0
        study.run = "-4"
        c.classes = ["new"]
        for site in study.sites:
            site.digests.clear()
        await study.start()
        await study.check_one_model()
        assert a.result.names == {"classes": ("a", "b", "common", "new")}
        assert a.weights[0][0] == pytest.approx(3 * 0.98, abs=0.01)


@pytest.mark.thorough
async def test_a_lost_result_comes_from_a_member(request):
    async with open_study(request, "address", 2) as study:
        a = study.sites[0]
        a.training_seconds = 2
        await study.start()
        await until(lambda: a.reports)
        await a.kill()
        file = trio.Path("state-a/agreement.bin")
        await file.write_bytes((await file.read_bytes()).replace(b"common", b"commoN"))
        a.start()
        await study.ended(a)
        assert "is damaged: delete it" in a.error
        await file.unlink()
        a.start()
        await study.check_one_model()


async def test_agree_cannot_be_added_to_a_trained_model(request):
    async with open_study(request, "files", 2) as study:
        a, b = study.sites
        a.calls_agree = b.calls_agree = False
        await study.start()
        await study.ended()
        a.calls_agree = True
        assert main(["next", "swarm.yaml"]) == 0
        for study.run in ("", "-2"):
            a.start()
            await study.ended(a)
            assert "was trained without agree" in a.error
            assert "next --fresh" in a.error


async def test_the_run_directory_names_the_sites_that_did_not_come_to_agree(request):
    async with open_study(request, "files") as study:
        first, second, _ = study.sites
        first.keys |= {"storage.run_dir": "logs", "federate.join_timeout": 20}
        await study.start(first, second)
        await study.ended(first)
    run = load_run(Path("logs"))
    assert [
        (run.name_of(row.peer), row.state, row.is_awaited) for row in run.site_table().rows
    ] == [("a", "failed", False), ("b", "agreeing", False), ("c", "missing", True)]
