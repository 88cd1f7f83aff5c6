"""`invite`: inviting, revoking and listing peers with an authority's key."""

import codecs
import json
import re
import time
from pathlib import Path

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.site_checks import check_site
from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.membership.credentials import invitation_from_text, verify_credential
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.node.admission_controller import load_credential
from p2pfl_torrent.peer.setup.authority import Authority

OTHER = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def run_command(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(list(arguments)) == 0
    return capsys.readouterr().out.strip()


def run_failing(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(list(arguments)) == 1
    output = capsys.readouterr()
    assert not output.out
    return output.err


def begin(capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    """Create an authority in ``keys`` and a peer in ``state``; return their PeerIds."""
    boss, peer = run_command(capsys, "id", "keys"), run_command(capsys, "id", "state")
    security = {"admission": "invitation", "authorities": [boss]}
    config = PeerConfig.from_mapping({"security": security})
    Path("swarm.yaml").write_text(config.to_yaml(), "utf-8")
    return boss, peer


def test_an_invitation_is_written_and_listed(
    place: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _, peer = begin(capsys)
    assert run_command(capsys, "id", "state") == peer
    invite = ("invite", "swarm.yaml", peer, "--authority", "keys", "--days", "30")
    assert not run_command(capsys, *invite, "--output", "invitation")
    config = PeerConfig.load("swarm.yaml").with_values(security__invitation="invitation")
    for text in ((place / "invitation").read_text("utf-8"), run_command(capsys, *invite)):
        good = verify_credential(
            admission_terms(config), "swarm", PeerId(peer), invitation_from_text(text), verify
        )
        assert 29 * 86400 < good.until - time.time() <= 30 * 86400 + 2
    listed = run_command(capsys, "invite", "swarm.yaml", "--authority", "keys")
    assert re.fullmatch(rf"{peer} invited until \d{{4}}-\d\d-\d\d \d\d:\d\d UTC", listed)
    assert (place / "keys" / "identity.key").stat().st_mode & 0o077 == 0


def test_files_saved_by_windows_programs_are_read(
    place: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _, peer = begin(capsys)
    text = run_command(capsys, "invite", "swarm.yaml", peer, "--authority", "keys")
    ledger = place / "keys" / "invitations.jsonl"
    ledger.write_bytes(codecs.BOM_UTF8 + ledger.read_bytes().replace(b"\n", b"\r\n"))
    assert run_command(capsys, "invite", "swarm.yaml", "--authority", "keys").startswith(
        f"{peer} invited"
    )
    (place / "invitation.txt").write_text(f"{text}\r\n", "utf-16")  # as PowerShell's > writes it
    config = PeerConfig.load("swarm.yaml").with_values(security__invitation="invitation.txt")
    assert load_credential(config, PeerId(peer)) == invitation_from_text(text)


def test_errors_are_one_sentence(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    boss, peer = begin(capsys)
    invite = ("invite", "swarm.yaml", peer, "--authority")
    assert "no key in nowhere: give --authority" in run_failing(capsys, *invite, "nowhere")
    assert not (place / "nowhere").exists()
    assert f"{peer}, which is not in security.authorities" in run_failing(capsys, *invite, "state")
    wrong = run_failing(capsys, "invite", "swarm.yaml", boss[:-1], "--authority", "keys")
    assert "is no PeerId" in wrong
    assert "with --bootstrap" in run_failing(capsys, *invite, "keys", "--revoke")
    assert "'nonsense' is not a multiaddress" in run_failing(
        capsys, *invite, "keys", "--revoke", "--bootstrap", "nonsense"
    )
    assert not run_command(capsys, "invite", "swarm.yaml", "--authority", "keys")
    (place / "keys" / "invitations.jsonl").mkdir()
    assert "cannot be used (Is a directory): see that" in run_failing(capsys, *invite, "keys")
    (place / "keys" / "invitations.jsonl").rmdir()
    nobody = f"/ip4/127.0.0.1/tcp/1/p2p/{OTHER}"
    output = run_failing(capsys, *invite, "keys", "--revoke", "--bootstrap", nobody)
    assert "The revocation is kept, but reached nobody" in output
    listed = run_command(capsys, "invite", "swarm.yaml", "--authority", "keys", "--json", "-")
    assert json.loads(listed) == [{"peer": peer, "until": 0, "state": "revoked"}]
    run_command(capsys, *invite, "keys", "--days", "1")
    listed = run_command(capsys, "invite", "swarm.yaml", "--authority", "keys", "--json", "-")
    assert json.loads(listed)[0]["state"] == "invited"


def revoke_east(capsys, config="swarm.yaml"):
    """Revoke the key of east, and return it."""
    east = PeerConfig.load(config).swarm.sites["east"]
    Authority(PeerConfig.load(config), Path("keys")).revoke(east)
    capsys.readouterr()
    return east


@pytest.fixture
def consortium(place, capsys):
    sites = [f"--site={name}" for name in ("north", "south", "east")]
    return run_command(capsys, "init", *sites, "--authority=keys", "--yes")


def test_init_and_doctor_give_the_end_of_the_invitations(consortium):
    assert re.search(r"The sites stop on \d{4}-\d\d-\d\d .* UTC, unless", consortium)
    config = PeerConfig.load("swarm.yaml", "site-east.yaml")

    def check():
        return next(each for each in check_site(config) if each.name == "invitation")

    assert check().state == "works"
    invitation = Authority(config, Path("keys")).invite(config.swarm.sites["east"], 6)
    Path("invitation-east.txt").write_text(invitation, "ascii")
    assert check().state == "missing"


def test_next_invites_a_revoked_key_only_if_it_is_named(consortium, capsys):
    east = revoke_east(capsys)
    following = ("next", "swarm.yaml", "--authority=keys")
    refusal = run_failing(capsys, *following)
    assert "The key of east was revoked" in refusal
    assert "--drop east" in refusal
    assert not list(Path().glob("*-2.*"))
    assert "lifts the revocation of east" in run_command(capsys, *following, f"--add=east={east}")
    assert "revo" not in run_command(capsys, "next", "swarm-2.yaml", "--authority=keys")


def test_a_key_stays_revoked_in_later_runs(consortium, capsys):
    revoke_east(capsys)
    run_command(capsys, "next", "swarm.yaml", "--authority=keys", "--drop=east")
    again = ("next", "swarm-2.yaml", "--authority=keys", "--add=east")
    assert "The key of east was revoked" in run_failing(capsys, *again)


def test_invite_says_that_it_lifts_a_revocation(consortium, capsys):
    revoke_east(capsys)
    assert main(["invite", "swarm.yaml", "east", "--authority=keys"]) == 0
    output = capsys.readouterr()
    assert "lifts the revocation of east" in output.err
    assert invitation_from_text(output.out)


def test_a_revocation_points_to_the_invitation_for_the_next_run(consortium, capsys, monkeypatch):
    run_command(capsys, "next", "swarm.yaml", "--authority=keys")
    monkeypatch.setattr(
        "p2pfl_torrent.peer.setup.authority.publish_revocation", lambda *_: ["north"]
    )
    assert main(["invite", "swarm.yaml", "east", "--authority=keys", "--revoke"]) == 0
    next_name = PeerConfig.load("swarm-2.yaml").swarm.name
    assert f"invitation to {next_name} is still valid" in capsys.readouterr().err
