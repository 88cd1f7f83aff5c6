"""Calls that type checkers must accept or reject. mypy reads this file, and nothing runs it.

mypy reports a ``type: ignore`` that hides no error, so each asserts that its line is rejected.
"""

from pathlib import Path

from torch import nn

from p2pfl_torrent import (
    HuggingFaceCallback,
    LightningCallback,
    Peer,
    RoundClosed,
    RoundFinished,
    agree,
    attach,
    join,
)


def score(model: nn.Linear) -> dict[str, float]:
    return {"size": model.in_features}


def accepted(model: nn.Linear) -> None:
    site = attach(
        model, num_samples=1, rounds=3, deadline="10 s", state_dir=Path("state"), evaluate=score
    )
    for event in site.peer.events():
        if isinstance(event, RoundFinished) and event.report.closed_by == "deadline":
            print(event.report)
    join(model, deadline=None, config=["swarm.yaml", {"peers": 4}], federate__overlap=True)
    Peer(["swarm.yaml", {"peers": 4}], model)


def rejected(model: nn.Linear, event: RoundFinished) -> bool:
    attach(model, num_samples=1, rounds="three")  # type: ignore[arg-type]
    join(model, deadline=[10])  # type: ignore[arg-type]
    agree(peers="four")  # type: ignore[arg-type]
    HuggingFaceCallback(rounds="three")  # type: ignore[arg-type]
    LightningCallback(topology=3)  # type: ignore[arg-type]
    return event.report.closed_by == "timeout"  # type: ignore[comparison-overlap]


def rejected_reason(event: RoundClosed) -> bool:
    return event.closed_by == "timeout"  # type: ignore[comparison-overlap]
