"""Measures a mesh in which most peers cannot be dialled, beside the same peers all open.

    python -m benchmarks hidden --sites cone,cone,dual,symmetric,phone,only443

Each peer is a process behind a router of its own, in the testnet's laboratory, and each router
limits what its site sends. The open peers have a forwarded port. A bootstrap node with the default
settings relays. Both swarms have the same keys, and so the same mesh before hidden members get open
neighbours. Their rounds alternate; the first of each is not counted.
"""

import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from shutil import copytree

from benchmarks.harness.child_process import ChildProcess, ProcessGroup
from benchmarks.harness.laboratory import (
    FORWARDED_PORT,
    HOST_NAMES,
    Laboratory,
    laboratory,
    why_no_laboratory,
)
from benchmarks.harness.results_output import create_parser, format_table, medians, write
from benchmarks.speed.exchange import exchange
from benchmarks.swarm_member import MemberSpec
from p2pfl_torrent.cli.child_processes import FIRST_LINE_TIMEOUT, ChildProcesses
from p2pfl_torrent.overlay.identity import SEED_BYTES, Identity, key_file
from testnet.sites import DEVICE, HTTPS_PORT

OPEN = "forward"
QUEUE = "100ms"  # of a router's uplink


@dataclass(frozen=True, slots=True)
class HiddenRound:
    """One round of both swarms.

    Attributes:
        seconds, seconds_open: until the last peer has all updates, with hidden peers and without.
        relayed_share: of the bytes that the peers received, in the swarm with hidden ones.
        complete: whether all peers of both swarms got all updates, and have equal models.
    """

    seconds: float
    seconds_open: float
    ratio: float
    relayed_share: float
    complete: bool


@dataclass(frozen=True, slots=True)
class Settings:
    """What both swarms have in common.

    Attributes:
        uplink: Mbit/s of each site.
        keys: has a state directory with a key for each peer, named by its number.
    """

    megabytes: float
    uplink: float
    rounds: int
    keys: Path


@contextmanager
def swarm_at_sites(kinds: Sequence[str], settings: Settings) -> Iterator[list[ChildProcess]]:
    """Start a peer at a site of each of these kinds, and wait until all have joined."""
    sites = {f"site{chr(ord('a') + place)}": kind for place, kind in enumerate(kinds)}
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as directory,
        laboratory(sites) as lab,
        ChildProcesses() as nodes,
        ProcessGroup() as processes,
    ):
        states = copytree(settings.keys, Path(directory) / "states")
        bootstrap = _start_bootstrap_node(lab, nodes)
        fleet = []
        for place, site in enumerate(sites):
            limit = f"tbf rate {settings.uplink:g}mbit burst 64kb latency {QUEUE}"
            lab.run(site, ["tc", "qdisc", "add", "dev", DEVICE, "root", *limit.split()])
            config: dict[str, object] = {
                "federate": {
                    "mode": "swarm",
                    "client_num": len(sites),
                    "total_round_num": settings.rounds + 1,
                },
                "topology": {"type": "mesh"},
                "bittorrent": {"timeout": 300.0, "linger": 0.0},
                "network": {
                    "listen": [f"/ip4/0.0.0.0/tcp/{FORWARDED_PORT}"],
                    "bootstrap": [bootstrap],
                },
                "storage": {"state_dir": str(states / str(place))},
            }
            spec = MemberSpec(config, place, settings.megabytes)
            within = lab.enter_command(f"{site}1")
            fleet.append(
                processes.start(f"the peer at {site}", "swarm_member", spec, within=within)
            )
        for process in fleet:
            process.wait_for("ready")
        yield fleet


def _start_bootstrap_node(lab: Laboratory, nodes: ChildProcesses) -> str:
    listen, announce = (
        f"/ip4/0.0.0.0/tcp/{HTTPS_PORT}",
        f"/dns4/{HOST_NAMES['pub']}/tcp/{HTTPS_PORT}",
    )
    node = nodes.start(
        "the bootstrap node", "p2pfl_torrent", "bootstrap", "--listen", listen,
        "--announce", announce, program=[*lab.enter_command("pub"), sys.executable],
    )  # fmt: skip
    return node.next_line(FIRST_LINE_TIMEOUT)


def one_round(hidden: Sequence[ChildProcess], all_open: Sequence[ChildProcess]) -> HiddenRound:
    """Let both swarms exchange one update, one after the other."""
    ours, theirs = exchange(hidden)[0], exchange(all_open)[0]
    seconds, seconds_open = (
        max(row["exchange_seconds"] for row in rows) for rows in (ours, theirs)
    )
    received = sum(row["downloaded"] + row["control_down"] for row in ours)
    return HiddenRound(
        seconds=seconds,
        seconds_open=seconds_open,
        ratio=seconds / seconds_open,
        relayed_share=sum(row["relayed"] for row in ours) / received,
        complete=all(
            row["closed_by"] == "complete"
            and row["hash"] == rows[0]["hash"]
            and list(row["owners"].values()) == [1.0] * len(rows)
            for rows in (ours, theirs)
            for row in rows
        ),
    )


def _write_keys(directory: Path, count: int, rng: Random) -> None:
    for place in range(count):
        path = directory / str(place) / "identity.key"
        path.parent.mkdir()
        path.touch(0o600)
        path.write_bytes(key_file(Identity(rng.randbytes(SEED_BYTES))))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    args = create_parser(
        "hidden",
        "A mesh in which most peers cannot be dialled, beside the same peers all open.",
        ("--sites", "cone,cone,dual,symmetric,phone,only443", "KINDS", "of the hidden peers"),
        ("--open", 2, "N", "peers that can be dialled"),
        ("--megabytes", 1.0, "M", "of an update"),
        ("--uplink", 20.0, "MBIT", "of each site"),
        ("--seed", 1, "N", "of the keys, which decide who is whose neighbour"),
        ("--rounds", 5, "N", "that are measured"),
    ).parse_args(argv)
    if why := why_no_laboratory():
        print(why, file=sys.stderr)
        return 1
    kinds = [OPEN] * args.open + args.sites.split(",")
    with tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as keys:
        _write_keys(Path(keys), len(kinds), Random(args.seed))
        settings = Settings(args.megabytes, args.uplink, args.rounds, Path(keys))
        with (
            swarm_at_sites(kinds, settings) as hidden,
            swarm_at_sites([OPEN] * len(kinds), settings) as all_open,
        ):
            first, *results = (one_round(hidden, all_open) for _ in range(args.rounds + 1))
    rounds, middle = [asdict(result) for result in results], medians(results)
    summary = {**middle, "complete": all(result.complete for result in (first, *results))}
    table = [*format_table([*rounds, summary]), "medians in the last line"]
    write(args.json, {**summary, "rounds": rounds}, table)
    return 0
