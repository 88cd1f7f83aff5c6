"""Records unfinished studies, which start from their sites' files and call ``sum``.

python -m scripts.record_studies FOLDER               # writes study-sums.tar.xz and so on
python -m scripts.record_studies FOLDER study-sums    # writes this one only

Each archive is the working directory of three sites: their configuration files, state and run
directories, and ``model.safetensors`` with its record and the output of ``verify --json``. To
record what an earlier version writes, run the script in a checkout of that version.
"""

import os
import sys
import tempfile
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import trio
import yaml

from p2pfl_torrent import AsyncPeer, RoundReport, SumResult
from scripts.record_swarms import (
    RECORDED_ROUNDS,
    TOTAL_ROUNDS,
    Sections,
    command,
    merged,
    pack,
    small_model,
    train,
)

SITES = (1, 2, 3)
COMMON: Sections = {"federate": {"mode": "auto", "client_num": 3, "total_round_num": TOTAL_ROUNDS}}
WRITTEN_BY_HAND: Mapping[str, Sections] = {
    "study-sums": {},
    "study-sampling": {"federate": {"sample": 2}},
    "study-default-timeouts": {
        "federate": {"train_timeout": 3600, "wait_timeout": 120},
        "bittorrent": {"timeout": 600},
    },
}
WRITTEN_BY_INIT: Mapping[str, str] = {
    "study-init": "--sites 3",
    "study-secure": "--sites 3 --secure-sums",
    "study-next": "--site a --site b --site c",  # its first run has finished
}
STUDIES = (*WRITTEN_BY_HAND, *WRITTEN_BY_INIT)


@dataclass
class SiteResults:
    """What one site's program got.

    Attributes:
        statistics: the sum before the first round.
        scores: the sum after each round's exchange.
        trained: the rounds for which the site was drawn.
    """

    statistics: SumResult | None = None
    reports: list[RoundReport] = field(default_factory=list)
    scores: dict[int, SumResult] = field(default_factory=dict)
    trained: set[int] = field(default_factory=set)


def site_settings() -> list[dict[str, dict[str, Any]]]:
    """Return each site's settings for the latest run in the working directory."""
    run = "-2" if Path("swarm-2.yaml").exists() else ""
    files = [Path(f"swarm{run}.yaml"), *sorted(Path().glob(f"site-*{run}.yaml"))]
    texts = (yaml.safe_load(path.read_text(encoding="utf-8")) for path in files)
    common, *sites = ({name: keys or {} for name, keys in text.items()} for text in texts)
    return [merged(common, own) for own in sites]


async def run_study(until: int) -> list[SiteResults]:
    """Run the sites of the working directory, on free ports, until the end of round ``until``."""
    results = [SiteResults() for _ in SITES]
    addresses: list[str] = []
    listens = trio.Event()
    has_begun = [trio.Event() for _ in SITES]

    def on_address(address: str) -> None:
        addresses.append(address)
        listens.set()

    async def take_part(number: int, settings: Sections) -> None:
        network = {"listen": ["/ip4/127.0.0.1/tcp/0"], "announce": [], "bootstrap": addresses[:1]}
        config, own = merged(settings, {"network": network}), results[number - 1]
        model = small_model(has_buffers=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        async with AsyncPeer(config, model, on_address=on_address) as peer:
            while len(peer.statistics().members) < len(SITES):  # noqa: ASYNC110 - no event is public
                await trio.sleep(0.01)
            own.statistics = await peer.sum({"n": number, "total": [0.5 * number, 1.0]})
            async with aclosing(peer.rounds()) as rounds:
                async for round in rounds:
                    has_begun[number - 1].set()
                    for other in has_begun:
                        await other.wait()
                    if peer.is_drawn:
                        train(model, optimizer, number + round)
                        own.trained.add(round)
                    own.reports.append(await peer.exchange(number if peer.is_drawn else 0))
                    own.scores[round] = await peer.sum({"correct": number * round})
                    if round == until:
                        break

    async with trio.open_nursery() as nursery:
        for number, settings in zip(SITES, site_settings(), strict=True):
            nursery.start_soon(take_part, number, settings)
            await listens.wait()
    return results


def write_files(name: str) -> None:
    """Write a study's configuration files into the working directory."""
    if name in WRITTEN_BY_INIT:
        command("init", *WRITTEN_BY_INIT[name].split(), "--rounds", str(TOTAL_ROUNDS), "--yes")
        Path("train.py").unlink()
        return
    files = {"swarm": merged(COMMON, WRITTEN_BY_HAND[name])}
    files |= {f"site-{n}": {"storage": {"state_dir": f"state-{n}"}} for n in SITES}
    for stem, sections in files.items():
        Path(f"{stem}.yaml").write_text(yaml.safe_dump(sections), encoding="utf-8")


def record(name: str, archive: Path) -> None:
    """Run one of ``STUDIES`` for some rounds, export its model, and pack its directory."""
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_files(name)
        if name == "study-next":
            trio.run(run_study, TOTAL_ROUNDS)
            command("next", "swarm.yaml")
        trio.run(run_study, RECORDED_ROUNDS)
        command("export", site_settings()[0]["storage"]["state_dir"], "model.safetensors")
        verified = command("verify", "model.safetensors", "--json")
        Path("verified.json").write_text(verified, encoding="utf-8")
        os.chdir(archive.parent)
        pack(Path(folder), archive)


def main(arguments: list[str]) -> None:
    """Record the named studies, by default all."""
    folder = Path(arguments[0]).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    for name in arguments[1:] or STUDIES:
        record(name, folder / f"{name}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1:])
