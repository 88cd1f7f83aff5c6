"""How many examples hypothesis tries: ``TEST_EXAMPLES`` per cent of each test's own number."""

import math
import os


def scaled(examples: int) -> int:
    """Return how many of a test's examples this run tries."""
    return math.ceil(examples * int(os.environ.get("TEST_EXAMPLES", "100")) / 100)
