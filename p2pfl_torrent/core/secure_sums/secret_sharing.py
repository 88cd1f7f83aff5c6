"""Shamir's secret sharing (1979). Member i holds the value of the polynomial at i + 1."""

import math
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from itertools import combinations, islice
from random import Random

FIELD = 2**255 - 19  # a prime; secrets and shares are below it
SECRET_BYTES = 32
MAX_SUBSETS = 500  # of shares, tried for one secret if some shares are false
MAX_ROUND_SUBSETS = 2_500  # tried in all searches of one round together

RandomBelow = Callable[[int], int]
"""Returns a uniform integer below its argument. A real peer must use ``secrets.randbelow``."""


def split_secret(secret: int, needed: int, members: int, random_below: RandomBelow) -> list[int]:
    """Return a share for each member. Fewer than ``needed`` shares reveal nothing."""
    coefficients = [random_below(FIELD) for _ in range(needed - 1)]
    shares = []
    for x in range(1, members + 1):
        value = 0
        for coefficient in coefficients:
            value = (value + coefficient) * x
        shares.append((value + secret) % FIELD)
    return shares


def combine_shares(shares: Mapping[int, int]) -> int:
    """Return the secret of the polynomial through these shares, which are given by member."""
    members = tuple(sorted(shares))
    factors = _lagrange_factors(members)
    return sum(f * shares[member] for f, member in zip(factors, members, strict=True)) % FIELD


@lru_cache(maxsize=64)  # the same members answer for many secrets
def _lagrange_factors(members: tuple[int, ...]) -> tuple[int, ...]:
    def factor(member: int) -> int:
        others = [other for other in members if other != member]
        numerator = math.prod(other + 1 for other in others)
        denominator = math.prod(other - member for other in others)
        return numerator * pow(denominator, -1, FIELD) % FIELD

    return tuple(map(factor, members))


class SecretFinder:
    """Recovers the secrets of one round from shares of which some may be false.

    It first tries the members whose shares gave the last secret, so a member that sends false
    shares of many secrets causes a single search. All searches share one budget, because after a
    false deal no subset is right. The first attempt for a secret is not part of the budget.
    """

    def __init__(self, needed: int) -> None:
        self._needed = needed
        self._last_good: tuple[int, ...] = ()
        self._budget = MAX_ROUND_SUBSETS
        self._searched_in_vain: set[tuple[int, ...]] = set()

    def find(self, shares: Mapping[int, int], is_right: Callable[[int], bool]) -> int | None:
        """Return the secret that ``is_right`` accepts; None if no subset tried gives it."""
        for subset in self._attempts(tuple(sorted(shares))):
            secret = combine_shares({member: shares[member] for member in subset})
            if is_right(secret):
                self._last_good = subset
                return secret
        return None

    def _attempts(self, members: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        if len(members) < self._needed:
            return
        has_last_good = self._last_good and set(self._last_good) <= set(members)
        yield self._last_good if has_last_good else members[: self._needed]
        # Repeating a failed search for each chunk would spend the budget before more shares arrive.
        if not self._budget or members in self._searched_in_vain:
            return
        for subset in islice(self._subsets(members), self._budget):
            self._budget -= 1
            yield subset
        self._searched_in_vain.add(members)

    def _subsets(self, members: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        if math.comb(len(members), self._needed) <= MAX_SUBSETS:
            yield from combinations(members, self._needed)
            return
        rng = Random(len(members))  # only spreads the attempts; nothing secret depends on it
        for _ in range(MAX_SUBSETS):
            yield tuple(rng.sample(members, self._needed))
