"""The number of rounds of a run, which may have no last round.

Such a run has the highest number that its terms allow, so the protocol needs no case for it. Only
code that shows the number, or estimates from it, must ask ``is_unlimited``.
"""

UNLIMITED_ROUNDS = 1 << 31  # at one round a second, 68 years
UNLIMITED = "unlimited"  # in a configuration
USUAL_ROUNDS = 100


def is_unlimited(total: int) -> bool:
    """Whether a run with this number of rounds has no last round."""
    return total >= UNLIMITED_ROUNDS


def rounds_as_written(total: int) -> int | str:
    """Return a number of rounds as a user writes it."""
    return UNLIMITED if is_unlimited(total) else total


def round_of(round: int, total: int, separator: str = " of ") -> str:
    """Return ``3 of 10``, or ``3`` if the run has no last round."""
    return str(round) if is_unlimited(total) else f"{round}{separator}{total}"


def rounds_in_view(total: int, round: int = 0) -> int:
    """Return the length of a run for a rule about a part of it, such as a tenth.

    A run without a last round counts as a usual run, or as the rounds so far if those are more.
    """
    return max(USUAL_ROUNDS, round) if is_unlimited(total) else total
