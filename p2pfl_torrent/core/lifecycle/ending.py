"""The ways in which a site's rounds can end."""

from enum import Enum


class Ending(Enum):
    """Why a site trains no further round. All but ``FINISHED`` leave a round open.

    Attributes:
        FINISHED: the run or the site's privacy budget has no round left.
        STRANDED: the wait for other members has run out. They may still return, or have finished
            the run without this site.
        GIVEN_UP: the user has ended that wait, or the missing members have left for good.
        DESERTED: an exchange has ended without members, and all of them have left on purpose.
    """

    FINISHED = "finished"
    STRANDED = "stranded"
    GIVEN_UP = "given up"
    DESERTED = "deserted"


CANCELLED = (Ending.STRANDED, Ending.GIVEN_UP)
"""The endings that cancel an exchange, after which the peer can only leave."""
