"""What the summary of a virtual fleet says about its simulation."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from p2pfl_torrent.wording import NO_PRIVACY, counted, duration
from testnet import units


@dataclass(frozen=True, slots=True)
class SimulationSummary:
    """The key ``simulation`` of ``summary.json``.

    Attributes:
        step_times, round_times: the values that the devices have, in seconds on one core.
        real_seconds: how long the simulation took.
        real_step_seconds: processor time from one step to the next on this machine; None if no
            round had two steps.
        uncharged_rounds: rounds of all peers whose training took no virtual time.
        trace: a hash of the time and size of all that was sent. Repeated runs have the same.
    """

    step_times: Sequence[float]
    round_times: Sequence[float]
    real_seconds: float
    real_step_seconds: float | None
    uncharged_rounds: int
    trace: str

    def sentences(self, *, has_secrets: bool) -> Iterator[str]:
        """Yield the summary for the terminal.

        Args:
            has_secrets: whether the run has added noise or masks.
        """
        yield (
            f"All times are simulated, with {describe_charges(self.step_times, self.round_times)}. "
            f"The run took {duration(self.real_seconds)} of real time; its trace is {self.trace}."
        )
        if self.real_step_seconds is not None:
            rounded = float(f"{self.real_step_seconds:.2g}")
            yield f"On this machine, a step took {units.time(rounded)} of processor time."
        if self.uncharged_rounds:
            yield (
                f"Training took no simulated time in {counted(self.uncharged_rounds, 'round')} of "
                "all peers together. If the program has no torch optimizer, give the seconds of a "
                "round's training with --set round_time=SECONDS."
            )
        if has_secrets:
            yield NO_PRIVACY


def describe_charges(step_times: Sequence[float], round_times: Sequence[float]) -> str:
    """Return what a fleet's training costs, such as "step_time 100 ms on one core"."""
    parts = [f"step_time {_span(step_times)}"]
    if any(round_times):
        parts.append(f"round_time {_span(round_times)}")
    return f"{' and '.join(parts)} on one core"


def _span(times: Sequence[float]) -> str:
    ends = dict.fromkeys(units.time(each) for each in (min(times), max(times)))
    return " to ".join(ends)
