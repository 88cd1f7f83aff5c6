"""Downloads a checkpoint and two patches, and kills itself at a given change of its files.

    python -m tests.peer.weights.killed_download FOLDER CHANGE

It prints the offset of each piece that it has stored. Before a kill, half of a write succeeds.
"""

import itertools
import os
import signal
import sys
from pathlib import Path

import trio
import trio.testing

from p2pfl_torrent.store import checkpoints, partial_download
from tests.peer.weights.weight_sites import hash_after, open_sites, run_here


def die_at(fatal_change):
    changes = itertools.count(1)

    def watch(module, name):
        change = getattr(module, name)

        def watched(*args):
            if next(changes) == fatal_change:
                if name == "write_all":
                    change(args[0], args[1][: len(args[1]) // 2], args[2])
                os.kill(os.getpid(), signal.SIGKILL)
            change(*args)
            if (module, name) == (partial_download, "write_all"):
                os.write(1, f"{args[2]}\n".encode())

        setattr(module, name, watched)

    watch(checkpoints, "write_all")
    for name in ("write_all", "replace", "remove", "resize"):
        watch(partial_download, name)


async def main(folder, fatal_change):
    async with open_sites(folder) as sites:
        holder, site = sites.start("a").finish(1), sites.start("z")
        async with holder.files.open(hash_after(1), "z"):  # as its earlier processes have done
            holder.finish(2, 3)
        die_at(fatal_change)
        if not partial_download.downloaded_weights(site.directory):
            assert await site.fetch("a", 1)
        assert await site.fetch("a", 3)


if __name__ == "__main__":
    trio.to_thread.run_sync = run_here
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(main, Path(sys.argv[1]), int(sys.argv[2]), clock=clock)
