"""Records the terms and the chunks of new swarms with a small model, for tests of later versions.

python -m scripts.record_cuts FOLDER    # writes cuts.json

Each peer computes the chunks itself, so a later version must arrive at the recorded ones when it
joins or continues such a swarm.
"""

import json
import sys
from itertools import product
from pathlib import Path

from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import encode_terms
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup, make_setup

MEMBERS = (6, 10, 16, 26)
TOPOLOGIES = ("full", "mesh")
MODEL = ModelSpec((TensorSpec("w", "F32", (600, 64)),))  # 154 kB


def new_setup(members: int, topology: str) -> SwarmSetup:
    """Return the setup with which this version would start a swarm in the mode ``auto``."""
    keys = {"federate.mode": "auto", "federate.client_num": members, "topology.type": topology}
    keys["federate.join_timeout"] = 120  # as in the recorded terms
    keys["security.admission"] = "open"  # as in the recorded swarms
    return make_setup(combine_sources(keys), MODEL, None, {})


def rows_of(layout: Layout) -> list[list[int]]:
    """Return the first row of each chunk, and the row after its last."""
    return [[chunk.slices[0].start, chunk.slices[-1].stop] for chunk in layout.chunks]


def main(folder: Path) -> None:
    """Write one line for each number of members and each topology."""
    lines = []
    for members, topology in product(MEMBERS, TOPOLOGIES):
        setup = new_setup(members, topology)
        swarm = {
            "members": members,
            "topology": topology,
            "terms": encode_terms(setup.terms).decode(),
            "rows": rows_of(setup.layout),
        }
        lines.append(json.dumps(swarm))
    (folder / "cuts.json").write_text("[\n" + ",\n".join(lines) + "\n]\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
