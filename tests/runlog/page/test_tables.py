"""The tables of terminal and page are short, and agree with each other."""

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.config.site_settings import SiteNames
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.outputs.snapshot import changed_settings
from p2pfl_torrent.runlog.history.tables import counted_cell, round_accounts
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from p2pfl_torrent.wording import describe_equal_rows, sorted_names
from tests.runlog.page.written_runs import Written, write_run
from tests.runlog.view.swarms import IDS, drawn


def test_numbers_in_names_are_sorted_by_their_value():
    names = ["7", "north", "peer-2", "peer-9", "peer-10", "peer-10b", "x²" + "9" * 5000]
    assert sorted_names(reversed(names)) == names


def test_a_warning_lists_sites_in_the_order_of_their_names():
    names = SiteNames(PeerConfig())
    names.by_id = dict(zip(IDS, ["peer-10", "peer-2", "peer-9"], strict=False))
    feed = EventFeed(names)
    events = feed.subscribe()
    feed.emit(WarningIssued("absent", "It lacks {}, {} and {}.".format(*IDS)))
    [(_, warning)] = events.drain_timed()
    assert warning.message == "It lacks peer-2, peer-9 and peer-10."


def test_sixteen_equal_rows_become_a_sentence(tmp_path):
    page = html_page(load_run(write_run(tmp_path, Written(peers=16, rounds=2))), [])
    assert "All 16 rows are alike, from peer-1 to peer-16: counted in rounds 1-2." in page
    assert not describe_equal_rows(("peer", "rounds"), [("a", "2")] * 15 + [("b", "1")])


def test_terminal_and_page_have_the_same_bytes_under_the_same_names(tmp_path):
    run = load_run(write_run(tmp_path, Written(rounds=1)))
    cells = {str(column.header): next(iter(column.cells)) for column in rounds_table(run).columns}
    page = html_page(run, [])
    assert "merged</th><th scope=col>wasted" in page
    assert f"<td>{cells['merged']}</td><td>{cells['wasted']}</td>" in page
    assert "received" not in drawn(rounds_table(run), 120)[0]


@pytest.mark.parametrize("key", ["bittorrent.timeout", "federate.train_timeout"])
def test_a_time_out_that_is_set_to_its_default_is_among_the_settings(key):
    section, name = key.split(".")
    default = getattr(getattr(PeerConfig(), section), name)
    assert changed_settings(PeerConfig.from_mapping({key: default})) == {key: str(default)}
    assert changed_settings(PeerConfig()) == {}


def test_a_peers_row_says_in_how_many_rounds_its_own_update_has_counted(tmp_path):
    written = Written(absent=frozenset({(1, 2), (3, 2)}), partial=frozenset({(2, 3)}))
    run = load_run(write_run(tmp_path, written))
    cells = [counted_cell(peer, round_accounts(run)) for peer in run.peers.values()]
    assert cells[:3] == ["3 of 3 rounds", "1 of 3 rounds", "3 of 3 rounds (1 in part)"]
    assert "<td>1 of 3 rounds</td>" in html_page(run, [])
