"""Explains to the user which of a site's training the swarm's model lacks, and what to do."""

from p2pfl_torrent.core.program.advice import FOR_ROUNDS
from p2pfl_torrent.core.user_events import LossReason, TrainingGivenUp, WarningIssued

LAST_ROUND = "last round"  # the topic of the warnings that the last round lacks a site

_CAUSES: dict[LossReason, str] = {
    "no round left": (
        "the run ended before that training could count. To include it, start all peers again "
        f"{FOR_ROUNDS.add_round}, and with time-outs that the slowest site can meet"
    ),
    "privacy": (
        "it has missed its round, and with noise or secure sums it must not be sent again. "
        "Check this site's link, and the deadline if there is one"
    ),
    "outage": (
        "the others have gone on for several rounds without this site, and such old training "
        "would set their model back. The site goes on from their model"
    ),
    "no update": "this site has sent no update in the following rounds that could carry it",
    "disk": "a file that it needs is damaged or cannot be written. Check this site's disk",
}


def warning_of(event: TrainingGivenUp, round: int) -> WarningIssued:
    """Return the warning for training that is lost as a whole in a round."""
    first = event.rounds[0]
    last = event.rounds[-1]
    rounds = f"round {first}" if first == last else f"rounds {first} to {last}"
    topic = LAST_ROUND if event.reason == "no round left" else f"lost training: {event.reason}"
    message = f"In round {round}, this site has lost its training of {rounds}, because "
    return WarningIssued(topic, f"{message}{_CAUSES[event.reason]}.")
