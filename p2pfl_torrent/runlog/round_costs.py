"""The time and bytes that rounds take, and ``server.json``, which has them for a central server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

SERVER_FILE = "server.json"


@dataclass(frozen=True, slots=True)
class RoundCosts:
    """What a run has taken until the end of a round.

    Attributes:
        seconds: since round 1 began.
        chunk_bytes: of updates and averages that were received, also twice or too late.
        all_bytes: everything that was received; None in logs of older versions.
    """

    seconds: float
    chunk_bytes: int
    all_bytes: int | None


@dataclass(frozen=True, slots=True)
class ServerCosts:
    """The costs of a run's training with a central server, and sentences on their computation."""

    method: str
    rounds: Mapping[int, RoundCosts]
