"""Times the stages of a real peer's rounds."""

import time
from collections import defaultdict
from typing import Any

from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.round.encoders import LayerEncoder, MaskEncoder
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.round.round_runner import RoundRunner
from p2pfl_torrent.core.round.update_maker import UpdateMaker
from p2pfl_torrent.peer.member.peer_storage import PeerStorage

STAGES = {
    "check the start and the update": (RoundRunner, "_check"),
    "measure the change, and code layers": (LayerEncoder, "encode"),
    "mask": (MaskEncoder, "encode"),
    "rank, hash and sign": (UpdateMaker, "_sign"),
    "store the update": (PeerStorage, "store_update"),
    "transfer, average, confirm and merge": (Lifecycle, "wait_for_close"),
    "finish the checkpoint": (RoundMerger, "merge"),
}
"""Coroutines that follow each other in a round."""


def time_stages() -> dict[str, list[tuple[float, float]]]:
    """Return a dictionary that gets the seconds and this process's CPU seconds of each stage."""
    times: dict[str, list[tuple[float, float]]] = defaultdict(list)

    def wrap(stage: str, method: Any) -> Any:
        async def timed(*arguments: Any, **keywords: Any) -> Any:
            began = time.monotonic()
            cpu_began = time.process_time()
            result = await method(*arguments, **keywords)
            times[stage].append((time.monotonic() - began, time.process_time() - cpu_began))
            return result

        return timed

    for stage, (owner, name) in STAGES.items():
        setattr(owner, name, wrap(stage, getattr(owner, name)))
    return times
