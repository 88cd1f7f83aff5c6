"""Records training loops with ``attach`` that have stopped within a round.

python -m scripts.record_loops FOLDER                # writes loop-closed.tar.xz and so on
python -m scripts.record_loops FOLDER loop-killed    # writes this one only

Each archive is the working directory of three sites: the files of ``init --site``, the state and
run directories, and each program's own checkpoint. To record what an earlier version writes, run
the script in a checkout of that version.
"""

import multiprocessing
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from p2pfl_torrent import ManifestSeen, Peer, Site, agree, attach
from scripts.record_studies import SITES, site_settings
from scripts.record_swarms import PATIENCE, Sections, command, merged, pack, small_model, train

ROUNDS = 3
TOTAL_STEPS = 6
RECORDED_STEPS = 3  # half of round 2


def checkpoint_of(number: int) -> Path:
    """Return the file in which a site's program saves its model and its step."""
    return Path(f"checkpoint-{number}.safetensors")


def has_open_round() -> bool:
    """Whether a site has stored its training of a round that has stayed open."""
    return any(Path().glob("state-*/open-round/*/*"))


def agreed_config(
    number: int, config: Sections, on_address: Callable[[str], None]
) -> dict[str, Any]:
    """Call ``agree`` at a site, check the result, and return the configuration for ``attach``."""
    common = agree(
        names={"classes": ["common", f"Größe {number}"]},
        sums={"records": number},
        table={"age": [48 + number, 52 + number], "ill": [0, 1]},
        label="ill",
        config=config,
        on_address=on_address,
        show_progress=False,
    )
    assert common.names == {"classes": ["Größe 1", "Größe 2", "Größe 3", "common"]}
    assert common.sums == {"records": 6}
    assert (common.columns, list(common.count), list(common.mean)) == (["age"], [6], [52])
    assert sorted(common.members) == ["a", "b", "c"]
    return common.config


def run_loops(
    stops: Callable[[int, Site], bool] = lambda number, site: False,
    keys: Sections | None = None,
    *,
    agrees: bool = False,
) -> list[Site]:
    """Run the sites of the working directory from their checkpoints, on free ports.

    Site n has n samples, and lowers all weights by n + s in step s.

    Args:
        stops: called after each checkpoint; whether the site with this number leaves its loop.
        keys: replace those of the sites' files.
        agrees: whether the programs call ``agree`` first.
    """
    addresses: list[str] = []
    listens = threading.Event()
    # A site finishes an open round within ``attach``, so the others must not wait for its return.
    have_joined = threading.Barrier(1 if has_open_round() else len(SITES))

    def on_address(address: str) -> None:
        addresses.append(address)
        listens.set()

    def loop(number: int) -> Site:
        model, done = small_model(has_buffers=False), 0
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        if checkpoint_of(number).exists():
            saved = load_file(checkpoint_of(number))
            done = int(saved.pop("step"))
            model.load_state_dict(saved)
            del saved  # Windows cannot replace a file that is mapped
        network = {"listen": ["/ip4/127.0.0.1/tcp/0"], "announce": [], "bootstrap": addresses[:1]}
        config = merged(site_settings()[number - 1], {"network": network}, keys or {})
        if agrees:
            config = agreed_config(number, config, on_address)
        site = attach(
            model,
            config=config,
            num_samples=number,
            total_steps=TOTAL_STEPS,
            steps_done=done,
            on_address=on_address,
            show_progress=False,
        )
        have_joined.wait(PATIENCE)
        for step in range(done + 1, TOTAL_STEPS + 1):
            train(model, optimizer, number + step)
            site.step()
            save_file({**model.state_dict(), "step": torch.tensor(step)}, checkpoint_of(number))
            if stops(number, site):
                break
        site.close()
        return site

    with ThreadPoolExecutor(len(SITES)) as pool:
        loops = []
        for number in SITES:
            loops.append(pool.submit(loop, number))
            listens.wait(PATIENCE)
        return [each.result() for each in loops]


def run_until_closed() -> None:
    """Let all sites leave their loops in the middle of round 2."""
    halfway = threading.Barrier(len(SITES))

    def stops(number: int, site: Site) -> bool:
        if site.steps_done == RECORDED_STEPS:
            halfway.wait(PATIENCE)
        return site.steps_done == RECORDED_STEPS

    run_loops(stops)


def run_until_killed(*, agrees: bool = False) -> None:
    """Kill this process when site 1 has published in round 2, while the others are halfway."""
    halfway = threading.Barrier(len(SITES))

    def stops(number: int, site: Site) -> bool:
        if site.steps_done == RECORDED_STEPS:
            assert isinstance(site.peer, Peer)
            events = site.peer.events()
            halfway.wait(PATIENCE)
            if number != 1:
                next(e for e in events if isinstance(e, ManifestSeen) and e.round == 2)
                os.kill(os.getpid(), signal.SIGKILL)
        return False

    run_loops(stops, agrees=agrees)


def run_until_stranded() -> None:
    """Let site 1 finish its training of round 2, which stays open: the others have left halfway."""
    halfway = threading.Barrier(len(SITES))

    def stops(number: int, site: Site) -> bool:
        if site.steps_done == RECORDED_STEPS:
            halfway.wait(PATIENCE)
            return number != 1
        return site.is_finished

    run_loops(stops, {"federate": {"absence_timeout": 3, "wait_timeout": 3}})
    assert has_open_round()


LOOPS: dict[str, Callable[[], None]] = {
    "loop-agreed": partial(run_until_killed, agrees=True),
    "loop-closed": run_until_closed,
    "loop-killed": run_until_killed,
    "loop-stranded": run_until_stranded,
}


def record(run: Callable[[], None], archive: Path, sites: str = "abc") -> None:
    """Run sites, each named by a letter, in a process of their own, and pack their directory."""
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        command("init", *(f"--site={name}" for name in sites), f"--rounds={ROUNDS}", "--yes")
        Path("train.py").unlink()
        process = multiprocessing.get_context("spawn").Process(target=run)
        process.start()
        process.join()
        assert process.exitcode in (0, -signal.SIGKILL)
        os.chdir(archive.parent)
        pack(Path(folder), archive)


def main(arguments: list[str]) -> None:
    """Record the named loops, by default all."""
    folder = Path(arguments[0]).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    for name in arguments[1:] or LOOPS:
        record(LOOPS[name], folder / f"{name}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1:])
