"""Says at the end of a run in how many rounds each member has counted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from p2pfl_torrent.core.advice import FOR_ROUNDS
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.core.user_events import Participation, WarningIssued
from p2pfl_torrent.wording import named


def participation(
    life: Lifecycle, record: Record, named_sites: Iterable[str]
) -> Iterator[Participation | WarningIssued]:
    """Yield the counts, and a warning if the final model lacks a member that counts only at times.

    They come from the record, which also has the rounds that this peer has missed.
    """
    is_shared = life.machine.route.has_common_model
    rounds = [_counted(record, round, is_shared) for round in sorted(record.digests())]
    counts = Counter(member for counted in rounds for member in counted)
    if not counts:
        return
    members = sorted({*counts, *life.last_members, *map(PeerId, named_sites)})
    yield Participation(len(rounds), {member: counts[member] for member in members})
    slow = [
        "this site" if member == life.machine.local else member
        for member, activity in sorted(life.pace.last_activities.items())
        if member not in rounds[-1] and activity.usual_seconds and member in life.last_members
    ]
    terms = life.round_terms
    if slow and terms.has_deadline and not terms.sample and life.round > life.total:
        message = (
            f"The last round lacks {named(slow)}, so the final model may have forgotten "
            "what it had learned there. To mend that, start all peers again "
            f"{FOR_ROUNDS.add_round}, and with time-outs that the slowest site can meet."
        )
        yield WarningIssued("last round", message)


def _counted(record: Record, round: int, is_shared: bool) -> set[PeerId]:
    """Return whose updates are in the model that most members have signed, or else in any."""
    entries = [each.entry for each in record.entries(round)]
    common = max(entries, key=lambda each: len(record.signers(round, each.model_hash))).model_hash
    chosen = (each for each in entries if each.model_hash == common or not is_shared)
    return {member for each in chosen for member in each.counted}
