"""Formats numbers, times and names for people, and has the sentences that several views share."""

import difflib
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import pairwise

MAX_NAMED = 5  # most peers to name; of more, only their number is given
MAX_EQUAL_ROWS = 6  # of a table; more become a sentence
MAX_RANGES = 8  # most ranges of numbers to list
_PEER_ID = re.compile(r"(?<![\w/])12D3KooW\w{44}")  # except in an address, which users copy
# Control characters except the tab, separators of lines, and marks that reorder a line.
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
_JOINERS = "\u200c\u200d"  # are a part of the spelling in Persian and Indic scripts


def printable(text: str) -> str:
    """Escape control characters, as the text may come from other peers."""
    return "".join(
        c if c.isprintable() or (c in _JOINERS and not before.isascii()) else repr(c)[1:-1]
        for before, c in zip(f" {text}", text, strict=False)
    )


def escape_controls(text: str, *, keeps_lines: bool = False) -> str:
    """Escape only the characters that a terminal obeys, so that a path can still be copied."""
    if keeps_lines:
        return "\n".join(map(escape_controls, text.split("\n")))
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


def counted(count: int, thing: str) -> str:
    """Return a number with a noun: ``1 chunk``, ``2 chunks``."""
    return f"{count} {thing}" if count == 1 else f"{count} {thing}s"


def short_id(peer: str) -> str:
    """Shorten a PeerId to its last characters, as all of them start alike."""
    return peer if len(peer) <= 10 else f"..{peer[-6:]}"


def with_names(text: str, name_of: Callable[[str], str]) -> str:
    """Replace each PeerId in a text by its name, unless it is part of an address."""
    return _PEER_ID.sub(lambda found: name_of(found[0]), text)


def name_order(name: str) -> list[tuple[str, int]]:
    """Return a key that sorts ``peer-9`` before ``peer-10``."""
    return [(text, int(digits or -1)) for text, digits in re.findall(r"(\D*)(\d{0,18})", name)]


def sorted_names(names: Iterable[str]) -> list[str]:
    """Sort names by ``name_order``."""
    return sorted(names, key=name_order)


def describe_equal_rows(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a sentence for a long table whose rows differ only in their first cell; else ""."""
    if len(rows) <= MAX_EQUAL_ROWS or len({tuple(row[1:]) for row in rows}) > 1:
        return ""
    cells = (f"{head} {cell}" for head, cell in zip(heads[1:], rows[0][1:], strict=True) if cell)
    span = f"from {rows[0][0]} to {rows[-1][0]}"
    return f"All {len(rows)} rows are alike, {span}: {', '.join(cells)}."


def joined(words: Sequence[str]) -> str:
    """Join words to ``a``, ``a and b`` or ``a, b and c``."""
    return " and ".join([", ".join(words[:-1]), words[-1]] if len(words) > 1 else words)


def suggest(word: str, known: Collection[str]) -> str:
    """Return the end of a sentence on a wrong word: the closest known one, or else all of them."""
    if close := difflib.get_close_matches(word, known, n=1):
        return f"did you mean {close[0]}?"
    *others, last = known
    return f"use {', '.join(others)} or {last}." if others else f"use {last}."


def named(labels: Sequence[str]) -> str:
    """List peers by name or, if there are many, give their number."""
    return joined(labels) if len(labels) <= MAX_NAMED else f"{len(labels)} peers"


def some_of(names: Sequence[str]) -> str:
    """List the first names, and the number of the others."""
    more = [f"{len(names) - MAX_NAMED} more"] if len(names) > MAX_NAMED else []
    return joined([*names[:MAX_NAMED], *more])


def ranges(numbers: Iterable[int]) -> str:
    """List numbers as ranges, as in ``4 and 6-8``; if there are too many, give their number."""
    ordered = sorted(set(numbers))
    starts = [ordered[0], *(b for a, b in pairwise(ordered) if b > a + 1)]
    ends = [*(a for a, b in pairwise(ordered) if b > a + 1), ordered[-1]]
    if len(starts) > MAX_RANGES:
        return f"{len(ordered)} from {ordered[0]} to {ordered[-1]}"
    return joined([str(a) if a == b else f"{a}-{b}" for a, b in zip(starts, ends, strict=True)])


def in_rounds(numbers: Iterable[int]) -> str:
    """Return ``in round 4``, ``in rounds 4 and 6-8`` or ``in 40 rounds from 1 to 99``."""
    many = set(numbers)
    number, apart, ends = ranges(many).partition(" from ")
    if apart:
        return f"in {number} rounds from {ends}"
    return f"in round{'s' if len(many) > 1 else ''} {number}"


NO_PRIVACY = (
    "A virtual fleet draws its noise and masks from its seed, so its epsilon and its secure sums "
    "protect nobody."
)
LOSSY_IF_SLOW = "So updates are lossy if links are slow."  # ends ``Joined.choice`` in stored logs
ALONE = "{who} {was} alone {when}: no other update was merged"
VALUES_CUT = "Changes of {who} were cut {when}: raise federate.secure_range"
ROUNDED_TO_ZERO = "Most changes of {who} were rounded to 0 {when}: lower federate.secure_range"
LATE = "{who} {was} too late {when} and caught up with the others"
ABSENT = "{who} had been away, and {was} not waited for {when}"
"""Sentences for ``describe_rounds``."""

NO_DEADLINE = 86_400.0
"""Seconds from which views show no countdown: such a time-out only stands for "never"."""


def describe_rounds(sentence: str, labels: Sequence[str], rounds: Iterable[int]) -> str:
    """Complete a sentence with the peers and the rounds that it is about."""
    was = "was" if len(labels) == 1 else "were"
    return sentence.format(who=named(labels), was=was, when=in_rounds(rounds))


def describe_without(missing: Sequence[str], never_joined: int) -> str:
    """Return `` (without east)`` for the sites that a round lacks; empty if there are none."""
    absent = [named(missing)] if missing else []
    absent += [f"{never_joined} that never joined"] if never_joined else []
    return f" (without {joined(absent)})" if absent else ""


def mean(values: Iterable[float | None]) -> float | None:
    """Return the mean of the known values; None if there are none."""
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known else None


def number(value: float | None) -> str:
    """Format a number with three decimals; a dash if it is not known."""
    return "-" if value is None else f"{value:.3f}"


def percent(share: float | None) -> str:
    """Format a share in whole percent, and as 100% only if it is; a dash if it is not known."""
    return "-" if share is None else f"{share if share >= 1 else min(share, 0.99):.0%}"


def change(before: float | None, after: float | None) -> str:
    """Return ``0.812 -> 0.954``; a dash stands for an unknown value."""
    return f"{number(before)} -> {number(after)}"


def size(count: float) -> str:
    """Format a number of bytes, such as ``1.2 MB``, in at most 7 characters."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 99.95 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def rate(per_second: float) -> str:
    """Format a rate in bytes per second; a dash if there are only heartbeats."""
    return "-" if per_second < 100 else f"{size(per_second)}/s"


def milliseconds(seconds: float) -> str:
    """Format a short time, in milliseconds or seconds."""
    return f"{seconds * 1000:.0f} ms" if seconds < 9.9995 else f"{seconds:.0f} s"


def duration(seconds: float) -> str:
    """Format a duration with the most suitable unit."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 120:
        return f"{seconds:.3g} s"
    minutes = round(seconds / 60)
    if minutes < 120:
        return f"{minutes} min"
    return f"{minutes // 60} h {minutes % 60} min".removesuffix(" 0 min")


def rounded_up(value: float) -> str:
    """Format an upper bound with two decimals, so that it stays one."""
    return f"{math.ceil(value * 100) / 100:.2f}"


def describe_privacy_loss(updates: int, epsilon: float, record_epsilon: float, delta: float) -> str:
    """State a ``PrivacyLoss`` in one sentence."""
    return (
        f"Privacy loss after {counted(updates, 'update')}: epsilon {rounded_up(epsilon)} for a "
        f"site's contribution, {rounded_up(record_epsilon)} for any change of its records, with "
        f"delta {delta:g}."
    )


def describe_unsummed(names: Sequence[str]) -> str:
    """Warn that some members were missing from secure sums."""
    return (
        f"sums lacked {named(sorted_names(names))}, and comparing sums with and without a member "
        "can reveal its update"
    )


def byte_share(share: float) -> str:
    """Format the depth of a progressive update: ``0.2%``, ``9.1%``, ``25%`` or ``exact``."""
    return "exact" if share >= 1 else f"{share:.1%}" if share < 0.0995 else f"{share:.0%}"


def describe_depths(depths: Sequence[float]) -> str:
    """Say with which shares of their bytes some progressive updates have counted."""
    shares = ("100%" if each >= 1 else byte_share(each) for each in (min(depths), max(depths)))
    return f"updates counted with {' to '.join(dict.fromkeys(shares))} of their bytes"


def describe_scores(before: Mapping[str, float], after: Mapping[str, float]) -> list[str]:
    """Return a phrase for each score after a merge: ``auc 0.812 -> 0.954``."""
    return [
        f"{name} {change(before[name], value) if name in before else number(value)}"
        for name, value in after.items()
    ]


def describe_shared(means: Mapping[str, float], best_round: int | None) -> list[str]:
    """Return a phrase for each shared metric, and one for the best round if there is one."""
    best = [] if best_round is None else [f"best round {best_round}"]
    return [*(f"shared {name} {number(value)}" for name, value in means.items()), *best]


def describe_unscored(best_round: int, sites: Sequence[str]) -> str:
    """Return the sentences on a best round that was chosen without the scores of some sites."""
    return (
        f"The best round, {best_round}, was chosen without the scores of {named(sites)}, so its "
        "model may be poor on that data. Validate it there before you use it."
    )


def score_title(name: str) -> str:
    """Return a score's name for the start of a sentence. A user's own name is not changed."""
    return name.capitalize() if name in ("accuracy", "loss", "training loss") else name


def describe_average(kind: str, depths: Sequence[float]) -> list[str]:
    """Return phrases for an average's kind, if it is known, and how much of the updates it has."""
    phrases = [f"{kind} average"] if kind else []
    return [*phrases, *([describe_depths(depths)] if min(depths, default=1.0) < 1 else [])]


def describe_slow_training(name: str, rounds: int, seconds: float, waited: float) -> str:
    """Describe these values of the event ``SlowTraining``, and name the remedy."""
    return (
        f"{counted(rounds, 'round')} took {duration(seconds)}, and waited {duration(waited)} for "
        f"the training of {name}. To end its rounds earlier, lower federate.min_work there, for "
        "example to 0.1: see docs/how-to/deadline.md."
    )


def describe_weak_links[Id: str](
    from_other_model: Mapping[Id, int],
    cut_off: Mapping[Id, int],
    silent: Mapping[Id, int],
    name_of: Callable[[str], str],
) -> str:
    """Describe these counts of the event ``Participation``; "" if all are empty."""
    kinds = (
        ("{} trained from another model in {}", from_other_model),
        ("the link of {} carried no update in time in {}", cut_off),
        ("nothing arrived from {} in the last {}", silent),
    )
    clauses = []
    for clause, rounds in kinds:
        if not rounds:
            continue
        most = max(rounds.values())
        worst = [name_of(site) for site, count in rounds.items() if count == most]
        fewer = {name_of(site): count for site, count in rounds.items() if count < most}
        text = clause.format(some_of(sorted_names(worst)), counted(most, "round"))
        if fewer:
            text += f" ({some_of(sorted_names(fewer))} in up to {max(fewer.values())})"
        clauses.append(text)
    return ", and ".join(clauses)
