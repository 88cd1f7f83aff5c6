"""`topology`: printing and drawing an overlay without running peers."""

import json
from pathlib import Path

import pytest

from p2pfl_torrent.cli import main
from p2pfl_torrent.core.membership.overlay_topology import seeded_hash
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ManifestSeen
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.traffic import Sample

SWARM = "federate: {{mode: swarm, client_num: {peers}}}\ntopology: {{type: {type}, {more}}}\n"


def shown(
    folder: Path, capsys: pytest.CaptureFixture[str], *options: str, **values: object
) -> list[str]:
    """Run `topology` on such a swarm, and return the lines it prints."""
    file = folder / "swarm.yaml"
    file.write_text(SWARM.format(**{"more": "", **values}))
    assert main(["topology", str(file), *options]) == 0
    return capsys.readouterr().out.splitlines()


def test_each_peers_neighbours_are_listed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    summary, _, cost, *peers = shown(tmp_path, capsys, type="ring", peers=6)
    assert "swarm, a round costs each peer up to 5 times the size of an update" in cost
    assert summary == "ring: 6 peers, 6 links, 2 for each peer; at most 3 hops apart."
    near = {int(line[:4]): {int(n) for n in line[5:].split(",")} for line in peers}
    assert near.keys() == set(range(1, 7))
    assert all(peer in near[other] for peer, others in near.items() for other in others)


def test_the_cost_of_the_mode_reduce_is_not_given_as_a_limit(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text("federate: {client_num: 200, mode: reduce}\ntopology: {type: groups}\n")
    assert main(["topology", str(file)]) == 0
    assert "a round costs each peer about 1.99 times the size" in capsys.readouterr().out


def test_options_accept_other_spellings_and_a_tilde(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    main(["init", "--topology", "RING", "--recipe", "Digits", "--yes", "~/mine.yaml"])
    capsys.readouterr()
    assert main(["topology", "~/mine.yaml", "--peers", "6.0"]) == 0
    assert capsys.readouterr().out.startswith("ring: 6 peers")


@pytest.mark.thorough
def test_the_largest_swarm_has_no_list_of_peers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    [summary, _, _] = shown(tmp_path, capsys, type="mesh", peers=1024)
    assert summary.startswith("mesh of 3: 1024 peers")


def test_a_custom_graph_is_listed_with_all_its_links(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    graph = "custom_graph: {1: [2], 2: [3]}"
    lines = shown(tmp_path, capsys, type="custom", peers=3, more=graph)
    assert lines[2:] == ["   1: 2", "   2: 1, 3", "   3: 2"]


def test_the_timeout_is_compared_with_the_time_the_slowest_link_needs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    result = tmp_path / "overlay.json"
    link = ["--model-size", "45", "--rate", "5", "--json", str(result)]
    more = "}\nbittorrent: {timeout: 60"
    _, exchange, *_ = shown(tmp_path, capsys, *link, type="full", peers=8, more=more)
    assert exchange == (
        "A round's updates (7 times 45.0 MB) take 8 min on a link of 5 Mbit/s: "
        "the deadline is 60 and should be 720 or more."
    )
    assert json.loads(result.read_text())["exchange"]["least_timeout"] == 720
    int8 = "}\nchunk: {compression: int8"  # a quarter of the bytes
    _, exchange, *_ = shown(tmp_path, capsys, *link, type="full", peers=8, more=int8)
    assert exchange.startswith("A round's updates (7 times 11.3 MB) take 2 min on a link of 5")
    assert exchange.endswith("the deadline is not set; if you set it, it should be 190 or more.")


def test_a_gigabit_rate_is_printed_without_an_exponent(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    link = ["--model-size", "5", "--rate", "1000"]
    _, exchange, *_ = shown(tmp_path, capsys, *link, type="full", peers=3)
    assert "on a link of 1000 Mbit/s" in exchange


def test_missing_sizes_and_rates_are_read_from_the_logs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with RunLogWriter(tmp_path / "run") as log:
        log.write(ManifestSeen(PeerId("a"), 1, PeerId("a"), 10, 2_000_000))
        for second, received in enumerate((0, 100_000, 1_100_000, 1_200_000)):
            log.write_sample(Sample(float(second), 1, received, 0, 0, 0, 0.0))
    more = f"}}\nstorage: {{run_dir: {tmp_path / 'run'}"
    _, exchange, *_ = shown(tmp_path, capsys, type="full", peers=4, more=more)
    assert exchange.startswith(
        "A round's updates (3 times 2.0 MB) take 6 s on a link of 8 Mbit/s: "
    )
    _, exchange, *_ = shown(tmp_path, capsys, "--rate", "4", type="full", peers=4, more=more)
    assert exchange.startswith(
        "A round's updates (3 times 2.0 MB) take 12 s on a link of 4 Mbit/s: "
    )


@pytest.mark.parametrize(
    ("settings", "rates"),
    [
        ("federate: {client_num: 10, mode: auto}", "0.17 Mbit/s down and 0.093 Mbit/s up"),
        ("federate: {client_num: 10, mode: auto}\ntopology: {type: ring}", "0.49 Mbit/s down"),
        ("federate: {client_num: 10, mode: swarm}", "7.5 Mbit/s down"),
    ],
    ids=["reduce", "swarm with layers", "exact updates"],
)
def test_a_size_and_a_deadline_give_the_link_that_a_site_needs(settings, rates, tmp_path, capsys):
    (tmp_path / "swarm.yaml").write_text(f"{settings}\nbittorrent: {{timeout: 60}}")
    assert main(["topology", str(tmp_path / "swarm.yaml"), "--model-size", "5"]) == 0
    assert f"a site needs {rates}" in capsys.readouterr().out


def test_a_rate_without_a_size_is_an_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "swarm.yaml").write_text("federate: {client_num: 3}")
    assert main(["topology", str(tmp_path / "swarm.yaml"), "--rate", "5"]) == 1
    assert "give --model-size, the weights' MB, too" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["star", "tree", "mesh"])
def test_each_peer_is_in_the_drawing(
    kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    lines = shown(tmp_path, capsys, "--show", type=kind, peers=9)
    drawing = "\n".join(lines[: next(n for n, line in enumerate(lines) if line.startswith(kind))])
    assert sorted(character for character in drawing if character.isdigit()) == list("123456789")
    assert any(0x2800 < ord(character) < 0x2900 for character in drawing)


def test_the_picture_and_the_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("matplotlib", reason="pictures need it")
    picture, result = tmp_path / "overlay.png", tmp_path / "overlay.json"
    options = ["--peers", "50", "--show", "--png", str(picture), "--json", str(result)]
    lines = shown(tmp_path, capsys, *options, type="star", peers=2)
    assert lines[0] == "50 peers are too many to draw here: use --png FILE."
    assert picture.read_bytes().startswith(b"\x89PNG")
    overlay = json.loads(result.read_text())
    assert (overlay["peers"], overlay["farthest"]) == (50, 2)
    assert len(overlay["neighbours"]["1"]) == 49


@pytest.mark.parametrize(("codec", "times"), [("none", 1.6), ("int8", 2.4)])
def test_in_reduce_a_lossy_update_is_sent_twice(codec, times, tmp_path, capsys) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text(f"federate: {{client_num: 5, mode: reduce}}\nchunk: {{compression: {codec}}}")
    assert main(["topology", str(file)]) == 0
    assert f"a round costs each peer about {times} times the size" in capsys.readouterr().out


def test_added_and_mutual_links_are_named(tmp_path, capsys):
    graph = "custom_graph: {1: [2], 2: [1], 3: [4]}"
    summary, added, *_ = shown(tmp_path, capsys, "--json", str(tmp_path / "graph.json"),
                               type="custom", peers=4, more=graph)  # fmt: skip
    assert summary.endswith("also where only one of its members lists it: 3-4.")
    [[a, b]] = json.loads((tmp_path / "graph.json").read_text())["changes"]["added"]
    assert a in (1, 2)
    assert b in (3, 4)
    assert f"is not connected, so the peers add a link, such as {a}-{b}." in added


@pytest.mark.parametrize("is_listed", [False, True])
def test_named_sites_are_shown_with_their_numbers(is_listed, tmp_path, capsys):
    sites = {name: Identity.ephemeral().peer_id for name in ("north", "east", "south", "west")}
    members = list(sites.values()) if is_listed else []
    more = f"custom_graph: {{1: [2, 3, 4]}}, members: {members}}}\nswarm: {{seed: 5, sites: {sites}"
    lines = shown(tmp_path, capsys, type="custom", peers=4, more=more)
    hub = "north" if is_listed else min(sites, key=lambda name: seeded_hash(5, sites[name]))
    assert f"   1 ({hub}): 2, 3, 4" in lines
    assert any("list the PeerIds in topology.members" in line for line in lines) != is_listed
