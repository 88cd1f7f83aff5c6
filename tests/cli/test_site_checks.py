"""`doctor` finds a site's mistakes before it starts."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from p2pfl_torrent import WaitingForMembers
from p2pfl_torrent.cli.site_checks import check_site
from tests.peer.consortium import config_of, init, running, site
from tests.peer.swarms import until


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def last_finding(name, keys=None):
    found = await trio.to_thread.run_sync(lambda: list(check_site(config_of(name, keys))))
    return found[-1].state, found[-1].text


@pytest.mark.parametrize("options", ["", "--secure-sums --authority keys"])
async def test_settings_are_compared_with_a_running_member(options):
    init("north", "south", "east", "harbour", options=options)
    assert await last_finding("east") == ("missing", "no member is running to compare them with")
    north = site("north")
    async with running(north):
        await until(lambda: bool(north.events_of(WaitingForMembers)))
        same = await last_finding("east")
        other = await last_finding("east", {"federate.total_round_num": 9})
        itself = await last_finding("north")
    assert same[0] == "works"
    assert same[1].startswith("the same as at north")
    assert other[0] == "broken"
    assert "at north has other terms: federate.total_round_num is 9 here and 1 there." in other[1]
    assert "is running" in itself[1]


@pytest.mark.parametrize(
    ("keys", "sentence"),
    [
        ({"storage.state_dir": "elsewhere"}, "There is no key in"),
        ({"security.invitation": "invitation-north.txt"}, "The invitation is for north (12D3"),
        ({"storage.state_dir": "new", "storage.previous_dir": "state-east"}, "holds no model"),
    ],
)
def test_a_wrong_key_invitation_or_directory_is_found(keys, sentence):
    init("north", "east", options="--authority keys")
    before = set(Path().rglob("*"))
    *_, last = check_site(config_of("east", keys))
    assert (last.state, sentence in last.text) == ("broken", True)
    assert set(Path().rglob("*")) == before
