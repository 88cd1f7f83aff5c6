"""A site also reports whom it refuses while it agrees, or still looks for its swarm."""

import json

import pytest
import trio
from msgspec.structs import replace

from p2pfl_torrent import Joined, JoinRefused, PeerConfig
from p2pfl_torrent.config.own_values import remember
from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.agreement.meeting_terms import meeting_terms
from p2pfl_torrent.core.membership.member_messages import Join
from p2pfl_torrent.core.terms.genesis import Genesis, encode_terms
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.agreement.meeting import WaitNotices
from p2pfl_torrent.peer.node.refusals import Refusals
from tests.peer.agreement.studies import open_study
from tests.peer.swarms import ANY_SECRET

pytestmark = pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")

LISTED = Identity.ephemeral().peer_id
CLOSED = PeerConfig().with_values(security__admission="allowlist", security__allow=[LISTED])
NOBODY = f"/ip4/198.18.2.1/tcp/1/p2p/{LISTED}{ANY_SECRET}"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def ask_a_searching_site(study, attempts, keys):
    """Start a, which looks for an absent peer but not for b, and then b with further keys."""
    a, b = study.sites
    a.calls_agree = b.calls_agree = False
    a.keys.setdefault("network.bootstrap", [NOBODY])
    a.keys["topology.max_connection_attempts"] = attempts
    await study.start(a)
    await trio.sleep(0.1)
    b.keys |= keys
    await study.start(b)
    await trio.sleep(5)
    return a.events.drain()


def reasons(events):
    return [each.reason for each in events if isinstance(each, JoinRefused)]


@pytest.mark.parametrize(
    ("kind", "keys", "reason"),
    [
        ("address", {"swarm.seed": 7}, "swarm.seed is"),
        ("address", {"swarm.name": "other"}, "'other' there"),
        ("files", {"swarm.name": "other"}, "'other' there"),
    ],
)
async def test_a_searching_site_reports_a_refusal(request, kind, keys, reason):
    async with open_study(request, kind, 2) as study:
        events = await ask_a_searching_site(study, 6, keys)
    assert not any(isinstance(each, Joined) for each in events)
    [reported] = reasons(events)
    assert reason in reported


async def test_a_refusal_is_reported_once_if_the_search_ends_meanwhile(request):
    async with open_study(request, "files", 2) as study:
        a, b = study.sites
        a.keys["network.bootstrap"] = [NOBODY, f"/ip4/{a.ip}/tcp/4001/p2p/{a.id}"]
        events = await ask_a_searching_site(study, 3, {"swarm.seed": 7})
    assert any(isinstance(each, Joined) for each in events)
    assert [each.peer for each in events if isinstance(each, JoinRefused)] == [b.id]


async def test_a_search_that_fails_names_the_refused_site(request):
    async with open_study(request, "address", 2) as study:
        await ask_a_searching_site(study, 3, {"swarm.seed": 7})
    a, b = study.sites
    assert f"{b.id} was refused: swarm.seed is" in a.error


async def test_a_site_that_adopts_the_terms_is_not_reported(request):
    async with open_study(request, "address", 2) as study:
        study.sites[0].keys["federate.mode"] = "swarm"
        events = await ask_a_searching_site(study, 6, {"federate.mode": "auto"})
        assert study.sites[1].peer._runner.config.federate.mode == "swarm"
    assert not reasons(events)


@pytest.mark.parametrize("callers", ["ab", "a", "b"])
async def test_another_name_is_reported_if_sites_call_agree(request, callers):
    async with open_study(request, "address", 2) as study:
        a, b = study.sites
        b.keys["swarm.name"] = "other"
        for site in study.sites:
            site.calls_agree = site.name in callers
        await study.start()
        await trio.sleep(10)
        lines = a.printed if a.calls_agree else reasons(a.events.drain())
    [line] = [each for each in lines if "swarm.name is" in each]
    assert "'other' there" in line


async def test_an_invited_site_is_reported_if_secure_sums_do_not_list_it(request):
    async with open_study(request, "member-relay", 4) as study:
        a, b, c, d = study.sites
        a.keys |= {"federate.secure_sums": True, "security.allow": [a.id, c.id, d.id]}
        a.keys["federate.client_num"] = 3
        await study.start(a, b)
        await trio.sleep(5)
    assert a.error is None
    assert "b was refused: with secure sums, it must be in security.allow" in a.printed


async def test_strangers_neither_fill_the_log_nor_hide_a_listed_site(autojump_clock):
    lines = []
    events = []
    notices = WaitNotices(CLOSED, "local", 2, lines.append)
    terms = meeting_terms("swarm", admission_terms(CLOSED))
    async with trio.open_nursery() as nursery:
        refusals = Refusals(CLOSED, events.append, nursery.start_soon)
        refusals.compare_with(terms, Genesis(terms, "run", "local", "0" * 64))
        for number in range(20):
            join = Join(encode_terms(replace(terms, name=f"name {number}")), b"", b"")
            for peer in [*(f"stranger {each}" for each in range(40)), LISTED]:
                refusals.join_received(join, peer)
                notices.note_refusal(peer, f"reason {number}")
            assert len(nursery.child_tasks) <= 1
            await trio.sleep(4)
        nursery.cancel_scope.cancel()
    assert sum(each.peer == LISTED for each in events) == 8
    assert len(events) == 17 * 8
    assert sum(LISTED in each for each in lines) == 8
    assert len(lines) == 16 + 8


async def test_the_samples_of_a_long_list_are_not_cut_off():
    hashed = "a value with the hash " + "0" * 32
    remember(hashed, json.dumps([f"the long name of class {number}" for number in range(1000)]))
    terms = replace(meeting_terms("", admission_terms(CLOSED)), name="swarm", model="model")
    ours = replace(terms, compared=(("classes", hashed),))
    theirs = replace(terms, compared=(("classes", hashed.replace("0", "1")),))
    refusals = Refusals(CLOSED, lambda event: None, lambda task: None)
    refusals.compare_with(ours, Genesis(ours, "run", "local", "0" * 64))
    refusals.join_received(Join(encode_terms(theirs), b"", b""), LISTED)
    refusals.report_now()
    assert " to 1000: hash " in refusals.describe_refused()
