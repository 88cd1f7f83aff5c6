"""A site names itself, and all sites show that name."""

import io

import pytest
from rich.console import Console
from torch import nn

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.cli.commands.watch_command import create_view
from p2pfl_torrent.config import SiteNames
from p2pfl_torrent.runlog.history.tables import rounds_by_member
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.frame import final_frame
from tests.peer.sites import Sites
from tests.peer.swarms import identities

MARKUP = "<b>[red]/tcp/1 & {{x}}"
FIRST, SECOND = "first-AAAAAA", "second-BBBBBB"


def names_with(**settings) -> SiteNames:
    return SiteNames(PeerConfig.from_mapping(settings))


def test_equal_names_are_told_apart_in_any_order():
    for order in ([FIRST, SECOND], [SECOND, FIRST]):
        names = names_with()
        for peer in order:
            names.announce({peer: "North" if peer == FIRST else "north"})
        assert names.by_id == {FIRST: "North..AAAAAA", SECOND: "north..BBBBBB"}


def test_a_list_of_sites_wins(tmp_path):
    north, south = identities(tmp_path, 2)
    names = names_with(swarm={"sites": {"north": north, "south": south}})

    names.announce({north: "east", FIRST: "south"})

    assert names.by_id == {north: "north", south: "south", FIRST: "south..AAAAAA"}


@pytest.mark.parametrize("name", ["x" * 33, "\x1b[31m", "north..BBBBBB", "a\u202eb"])
def test_an_invalid_name_is_neither_sent_nor_shown(name):
    with pytest.raises(ConfigError, match="use 1 to 32 printable characters"):
        PeerConfig.from_mapping({"site": name})
    names = names_with()
    names.announce({FIRST: name})
    assert names.shown(FIRST) == "..AAAAAA"


def test_a_hint_leads_from_name_to_site():
    with pytest.raises(ConfigError, match=r"\bsite\b"):
        PeerConfig.from_mapping({"name": "north"})


@pytest.mark.first_level
@pytest.mark.thorough
async def test_one_sites_log_has_the_names_of_all_as_text(tmp_path):
    given = ["north", MARKUP, "twin", "twin"]
    sites = Sites(tmp_path, 4, {"topology": {"type": "ring"}})

    def changes(number):
        logs = tmp_path / f"run-{number}"
        return {"swarm": {"site_name": given[number]}, "storage": {"run_dir": str(logs)}}

    await sites.run(nn.Linear(4, 2), changes=changes)

    shown = {"north", MARKUP, *(f"twin..{peer[-6:]}" for peer in sites.ids[2:])}
    for number in range(4):
        run = load_run(tmp_path / f"run-{number}")
        assert {each.member for each in rounds_by_member(run)} == shown
        assert not {row.state for row in run.site_table().rows} & {"left", "silent"}
    assert "&lt;b&gt;[red]/tcp/1 &amp; {{x}}" in html_page(run, [])
    console = Console(file=io.StringIO(), width=150)
    display, reader = create_view(tmp_path / "run-0", console)
    display.catch_up(reader)
    console.print(final_frame(display.run, 150))
    assert all(name in console.file.getvalue() for name in shown)
