"""Lets the peers of one test process share the result of their check of the arithmetic.

It takes 60 ms, and the tests start thousands of peers. Each peer still checks whether its own
thread flushes subnormals, and kernels are always checked.
"""

from p2pfl_torrent.core.model.kernels import Replacements
from p2pfl_torrent.core.round import arithmetic_check
from p2pfl_torrent.core.round.arithmetic_check import wrong_parts

has_passed = False
"""A test that breaks the arithmetic must reset this."""


def install() -> None:
    """Skip the check in this process and its forks, once it has passed."""
    arithmetic_check.wrong_parts = _wrong_parts_until_passed


def _wrong_parts_until_passed(replacements: Replacements) -> list[str]:
    global has_passed
    if replacements:
        return wrong_parts(replacements)
    wrong = [] if has_passed else wrong_parts({})
    has_passed = not wrong
    return wrong
