"""The parts of advice that depend on how the user's program drives its peer."""

from dataclasses import astuple, dataclass


@dataclass(frozen=True, slots=True)
class Advice:
    """Phrases for one way to drive a peer. The defaults fit a loop over ``peer.rounds()``.

    Warnings are written with the phrases of ``FOR_ROUNDS``, so that their sources need not know the
    caller. `attach`, the callbacks and the adapter for Flower have phrases of their own, which
    replace these before the user reads them. No default may therefore occur in another sense.
    """

    add_round: str = "with one more round"
    lengthen_training: str = ", along with the loop's length"
    share_metric: str = "Pass it to exchange, as metrics="
    report_work: str = "call peer.progress now and then"
    stop_between_rounds: str = "leave the loop right after exchange"
    after_leaving: str = "outside the block"
    leave_for_good: str = " To leave for good instead, end the loop with break."

    def in_text(self, text: str) -> str:
        """Replace the phrases of ``FOR_ROUNDS`` in a text by these."""
        for default, own in zip(astuple(FOR_ROUNDS), astuple(self), strict=True):
            text = text.replace(default, own)
        return text


FOR_ROUNDS = Advice()
