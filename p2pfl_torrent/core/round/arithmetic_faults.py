"""Reports that this peer has computed another model than the others from the same seal."""

from collections.abc import Callable

from p2pfl_torrent.core.errors import ModelMismatchError
from p2pfl_torrent.core.user_events import PeerEvent, WarningIssued

MAX_FAULTS = 3  # so many faults in ``RECENT_ROUNDS`` are an error
RECENT_ROUNDS = 10
OTHER_RESULT = "other result"  # the topic of the warning about a fault
REMEDY = (
    "Install the same versions of p2pfl-torrent and NumPy at all sites, use the same aggregator, "
    "and check memory and disk."
)


class ArithmeticFaults:
    """Counts the recent rounds with such a difference. No single member can cause an error."""

    def __init__(self, emit: Callable[[PeerEvent], object]) -> None:
        self._emit = emit
        self._disputes: set[int] = set()
        self._faults: set[int] = set()  # those of them in which a majority had the other model

    def report(self, round: int, *, is_outvoted: bool) -> None:
        """Warn that a decider has got another model from the seal of a round.

        Args:
            is_outvoted: whether most updates of the next round were trained from that model.

        Raises:
            ModelMismatchError: again and again, a majority has got another model.
        """
        self._disputes = {each for each in self._disputes if each > round - RECENT_ROUNDS} | {round}
        self._faults &= self._disputes
        if is_outvoted:
            self._faults.add(round)
        if len(self._faults) >= MAX_FAULTS:
            rounds = ", ".join(map(str, sorted(self._faults)))
            raise ModelMismatchError(
                f"In rounds {rounds}, this peer computed another model than most members from the "
                f"same updates, so its results cannot be trusted. {REMEDY} Then start it again."
            )
        message = (
            f"In round {round}, this peer computed another model than other members from the "
            f"same updates. It downloads their model. {REMEDY}"
        )
        self._emit(WarningIssued(OTHER_RESULT, message))
        if len(self._disputes) >= MAX_FAULTS:
            message = (
                f"In round {round}, the members have again computed different models from the same "
                f"updates, and no majority shows which site is right. Stop the run. {REMEDY}"
            )
            self._emit(WarningIssued("other results", message))
