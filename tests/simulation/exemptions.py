"""Counts the runs in which an invariant was switched off, and so could not fail."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence


def describe_exemptions(
    invariants: Iterable[str], runs: Sequence[Mapping[str, str]]
) -> Iterator[str]:
    """Yield a heading, and for each invariant the share of the runs, by reason.

    Args:
        runs: for each, the first reason for which each invariant was off, if it ever was.
    """
    yield "Runs in which an invariant was switched off at any time:"
    for name in invariants:
        reasons = Counter(run[name] for run in runs if name in run)
        shares = ", ".join(f"{why} {count / len(runs):.1%}" for why, count in reasons.most_common())
        yield f"  {name}: {reasons.total() / len(runs):.1%}{shares and f' ({shares})'}"
