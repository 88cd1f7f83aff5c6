"""`doctor` finds a site's mistakes before it starts."""

import socket
from pathlib import Path

import pytest
import trio

from p2pfl_torrent import WaitingForMembers
from p2pfl_torrent.cli.machine_checks import check_configuration
from p2pfl_torrent.cli.site_checks import check_site, is_site_running
from p2pfl_torrent.store import locked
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


def test_a_port_is_broken_only_if_another_program_occupies_it():
    init("north", "east")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"
        config = config_of("north", {"network.listen": address})

        def listening():
            return next(check_configuration(config, is_running=is_site_running(config))).state

        with locked(Path("state-north")):
            assert listening() == "works"
        assert listening() == "broken"
