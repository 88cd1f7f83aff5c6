"""The privacy loss of a series of Gaussian mechanisms without subsampling.

Such a series is exactly one Gaussian mechanism, whose squared ratio of sensitivity to noise is the
sum of theirs (Dong, Roth, Su 2022, corollary 3.3). Its delta for an epsilon has a closed form
(Balle, Wang 2018, theorem 8), so the account is tight.
"""

import math
from typing import Annotated

import msgspec


class PrivacyAccount(msgspec.Struct, frozen=True):
    """What a site has released so far.

    Attributes:
        updates: their number.
        cost: the sum of 1 / noise_multiplier**2 over them.
        swarm, round: the account has all updates up to this round of this swarm, whose id is in
            hex. The id is empty in an account of version 1.
    """

    updates: Annotated[int, msgspec.Meta(ge=0)]
    cost: Annotated[float, msgspec.Meta(ge=0)]
    swarm: str = ""
    round: Annotated[int, msgspec.Meta(ge=0)] = 0

    def with_update(self, noise_multiplier: float, count: int = 1) -> PrivacyAccount:
        """Return the account after ``count`` more updates."""
        cost = self.cost + count * noise_multiplier**-2
        return msgspec.structs.replace(self, updates=self.updates + count, cost=cost)

    def last_round(self, swarm: str, finished: int) -> int:
        """Return the round of a swarm up to which the account is complete.

        Args:
            finished: the last round that the state directory has; an account of version 1 does not
                know its own.
        """
        if self.swarm == swarm:
            return self.round
        return finished if self.updates and not self.swarm else 0

    def epsilon(self, delta: float, sensitivity: float = 1.0) -> float:
        """Return the smallest epsilon that holds with ``delta``, rounded up.

        Args:
            sensitivity: how far the updates that must be indistinguishable can be apart, as a
                multiple of the clipping norm.
        """
        ratio = sensitivity * math.sqrt(self.cost)
        if not ratio or _delta(0.0, ratio) <= delta:
            return 0.0
        # The upper end is the bound from zero-concentrated privacy (Bun, Steinke 2016).
        low, high = 0.0, ratio * ratio / 2 + ratio * math.sqrt(-2 * math.log(delta))
        for _ in range(60):
            middle = (low + high) / 2
            low, high = (low, middle) if _delta(middle, ratio) <= delta else (middle, high)
        return high


def _delta(epsilon: float, ratio: float) -> float:
    """Return the delta of a Gaussian mechanism whose sensitivity is ``ratio`` times its noise."""
    upper, lower = ratio / 2 - epsilon / ratio, -ratio / 2 - epsilon / ratio
    return math.exp(_log_normal_cdf(upper)) - math.exp(epsilon + _log_normal_cdf(lower))


def _log_normal_cdf(x: float) -> float:
    if x > -30:
        return math.log(math.erfc(-x / math.sqrt(2)) / 2)
    # erfc would underflow. The asymptotic series is exact to eight digits here.
    series = 1 - x**-2 + 3 * x**-4
    return -x * x / 2 - math.log(-x * math.sqrt(2 * math.pi)) + math.log(series)
