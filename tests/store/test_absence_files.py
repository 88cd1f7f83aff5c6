"""The stored absences, and the file by which the user ends a wait."""

import pytest

from p2pfl_torrent.core.exchange.absences import SavedAbsences
from p2pfl_torrent.store.go_on_file import (
    MOUNT_VARIABLE,
    go_on_path,
    take_go_on,
)
from p2pfl_torrent.store.restart_files import load_absences, save_absences

A, B = "12D3KooWAAAA", "12D3KooWBBBB"
SAVED = SavedAbsences(120, {A: (30, 1, False)})


def test_absences_belong_to_one_swarm(tmp_path):
    save_absences(tmp_path, b"1", SAVED)
    assert load_absences(tmp_path, b"1") == SAVED
    assert load_absences(tmp_path, b"2") is None


def test_version_1_is_read_and_a_damaged_file_is_ignored(tmp_path):
    text = '{"version":1,"swarm":"31","saved":[120,{"12D3KooWAAAA":[30,1,false]}]}'
    for contents, loaded in (text, SAVED), (text[:-5], None):
        (tmp_path / "absences.json").write_text(contents)
        assert load_absences(tmp_path, b"1") == loaded


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "members", "unknown"),
    [
        ("", None, ()),
        ("\r\n", None, ()),
        (f"{B}\n", {B}, ()),
        ("Märy", {A}, ()),
        ('"St Märy"', {B}, ()),
        ("St Märy, Märy", {A, B}, ()),
        ("Märyy", set(), ("Märyy",)),
    ],
)
def test_go_on_applies_once(tmp_path, text, members, unknown, encoding):
    (tmp_path / "go-on").write_text(text, encoding)
    assert take_go_on(tmp_path, {A: "Märy", B: "St Märy"}) == (members, unknown)
    assert take_go_on(tmp_path, {}) is None


def test_the_path_of_go_on_is_that_outside_the_container(tmp_path, monkeypatch):
    state = tmp_path / "fleet" / "state"
    assert go_on_path(state) == str(state / "go-on")
    monkeypatch.setenv(MOUNT_VARIABLE, f"{state.parent}={tmp_path / 'a=b'}")
    assert go_on_path(state) == str(tmp_path / "a=b" / "state" / "go-on")
    assert go_on_path(tmp_path / "fleet-2") == str(tmp_path / "fleet-2" / "go-on")
