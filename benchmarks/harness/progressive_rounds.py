"""Times several rounds with progressive updates, since owners adapt to the last round."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

from benchmarks.harness.child_process import joining_swarm
from benchmarks.harness.link_namespaces import NetworkNamespace
from benchmarks.swarm_member import MemberSpec

ROUNDS = 5


@dataclass(frozen=True, slots=True)
class ProgressiveRounds:
    """The results of all rounds.

    Attributes:
        seconds: the median of ``rounds``, without the first.
        rounds: the seconds of each, until the last peer has the average in its model.
        complete: whether every update counted in every chunk.
        depths: for each device, the median share of its update's bytes that counted.
    """

    seconds: float
    rounds: list[float]
    complete: bool
    models_equal: bool
    depths: list[float]

    @classmethod
    def of(
        cls, peers: Sequence[str], rounds: Sequence[Sequence[Mapping[str, Any]]]
    ) -> ProgressiveRounds:
        """Return the results from the peers' answers after each round."""
        seconds = [max(row["seconds"] for row in rows) for rows in rounds]
        answers = [row for rows in rounds for row in rows]
        return cls(
            seconds=median(seconds[1:] or seconds),
            rounds=seconds,
            complete=all(row["owners"].get(peer) == 1 for row in answers for peer in peers),
            models_equal=all(len({row["hash"] for row in rows}) == 1 for rows in rounds),
            depths=[median(rows[0]["depths"].get(peer, 0.0) for rows in rounds) for peer in peers],
        )


def measure(specs: Sequence[MemberSpec], places: Sequence[NetworkNamespace]) -> ProgressiveRounds:
    """Run peers of the mode ``auto``."""
    rounds = []
    within = [place.enter_command for place in places]
    with joining_swarm(list(map(_in_auto, specs)), within) as fleet:
        peers = [process.wait_for("ready")["ready"] for process in fleet]
        for _ in range(ROUNDS):
            for process in fleet:
                process.send_line("round")
            for process in fleet:
                process.wait_for("trained")
            for process in fleet:
                process.send_line("go")
            rounds.append([process.wait_for("hash") for process in fleet])
    return ProgressiveRounds.of(peers, rounds)


def _in_auto(spec: MemberSpec) -> MemberSpec:
    config: dict[str, Any] = dict(spec.config)
    del config["topology"]
    config["federate"] = {**config["federate"], "mode": "auto", "total_round_num": ROUNDS + 1}
    return replace(spec, config=config)


def describe(result: Mapping[str, Any]) -> str:
    """Return results from ``measure``, given as a mapping, as a line."""
    wrong = "" if result["complete"] and result["models_equal"] else "; NOT the same everywhere"
    first, *later = result["rounds"]
    return (
        f"progressive     {result['seconds']:7.1f} s ({first:.1f} in the first round, "
        f"then {min(later):.1f} to {max(later):.1f}); updates counted with "
        f"{min(result['depths']):.1%} to {max(result['depths']):.1%} of their bytes{wrong}"
    )
