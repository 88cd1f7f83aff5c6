"""The names under which an ``Outcome`` lists the invariants that were off, and its figures."""

EVERYBODY_COUNTS = "everybody counts"
UNDISTURBED_COUNT = "undisturbed sites count"
ONE_MODEL = "one model again"
NOBODY_LOST = "no site is lost"
TIMELY_COUNT = "timely chunks count"
EXEMPTIBLE = (EVERYBODY_COUNTS, UNDISTURBED_COUNT, ONE_MODEL, NOBODY_LOST, TIMELY_COUNT)
SPLIT_ROUNDS = "split rounds among healthy sites"
ROUNDS = "rounds with an average"
FORKS = "rounds with several averages"
SLOW_LEAD = "a lead's link is slow in that round"
OTHER_START = "an update was trained from another start"
SLOW_FOR_GOOD = "a link is slow for good"
