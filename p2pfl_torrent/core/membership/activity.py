"""What a member is doing in a long round, as its record announces it (docs/specs/membership.md)."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from p2pfl_torrent.core.membership.statements import RESULT
from p2pfl_torrent.core.peers import PeerId

ACTIVITY = f"{RESULT}activity/"  # begins an entry among a record's addresses that is none
STANCES = f"{RESULT}absent/"  # begins the next entry, if the member has any
MAX_STANCES = 24  # which fit into one entry
SHORT_ID = 8  # characters


class Task(Enum):
    """What a member's program is occupied with."""

    TRAINING = "training"  # any code of the user
    COMPUTING = "computing"  # the library encodes, merges or catches up
    WAITING = "waiting"  # for other members, in an exchange or a sum
    LEAVING = "leaving"  # it stays only until the others have its last model
    STUCK = "stuck"  # it has given no sign of work for too long


class Stance(Enum):
    """What a member does about another that is absent, or keeps it waiting."""

    AWAITED = "w"  # it waits for that member
    WAIVED = "v"  # it waits only until half of the live members want to go on too
    GIVEN_UP = "g"  # it has stopped waiting
    FAILING = "f"  # it has stopped waiting, and has lost that member more than once
    DISMISSED = "d"  # it asks that member, which trains or has a full disk, to let the others go on
    REPLACED = "r"  # it has a new key, and takes that member's place
    REPEATED = "u"  # it has a new key, and its update repeats that member's; nobody's wait changes

    @property
    def is_waiting(self) -> bool:
        """Whether the member keeps its round open."""
        return self in (Stance.AWAITED, Stance.WAIVED)


class LostFiles(NamedTuple):
    """A member lacks files that it has signed in a round: of its update, or else of averages."""

    round: int
    are_averages: bool


def _loss_flags(round: int) -> dict[str, LostFiles]:
    """Return the losses that a member can announce in a round, by their flags."""
    return {
        "u": LostFiles(round, are_averages=False),
        "a": LostFiles(round, are_averages=True),
        "v": LostFiles(round - 1, are_averages=False),
        "b": LostFiles(round - 1, are_averages=True),
    }


def short_id(member: PeerId) -> str:
    """Return the end of a PeerId, by which a stance names a member."""
    return member[-SHORT_ID:]


_STANCE = re.compile(rf"([wvgfdru])(\w{{1,{SHORT_ID}}})")
_TASKS = "|".join(task.value for task in Task)
_ENTRY = re.compile(rf"{ACTIVITY}([0-9]{{1,10}})/({_TASKS})/([0-9]{{1,10}})/([a-z]*)")


@dataclass(frozen=True, slots=True)
class Activity:
    """What a member announces about its work.

    Attributes:
        round: the round that it is in.
        usual_seconds: the longest of its recent trainings; 0 until it has finished one.
        has_published: whether it has published its update of that round, or has none.
        is_transferring: whether it is downloading or averaging chunks, and makes progress.
        has_late_weights: whether it hands in weights that it trained for an earlier round.
        stances: on other members, each with its ``short_id``.
        waits_briefly: whether its absence time-out for those members is at most a minute.
        is_disk_full: whether it waits for space in its state directory.
        lost: what it cannot send any more of that round and the one before, as after a power cut.
    """

    round: int
    task: Task
    usual_seconds: int = 0
    has_published: bool = False
    is_transferring: bool = False
    has_late_weights: bool = False
    stances: tuple[tuple[str, Stance], ...] = ()
    waits_briefly: bool = False
    is_disk_full: bool = False
    lost: frozenset[LostFiles] = frozenset()

    @property
    def is_working(self) -> bool:
        """Whether the member does anything else than wait."""
        return self.is_transferring or self.task in (Task.TRAINING, Task.COMPUTING)

    def owes_update(self, round: int) -> bool:
        """Whether the member is on its way to an update of a round."""
        is_active = self.task not in (Task.LEAVING, Task.STUCK)
        return is_active and self.round + self.has_published <= round

    def waits_for(self, round: int) -> bool:
        """Whether the member waits until others have finished a round."""
        if self.task is Task.LEAVING:
            return self.round > round
        return self.task is Task.WAITING and self.round >= round

    def stance_on(self, member: PeerId) -> Stance | None:
        """Return the stance on another member; None if that member is not listed."""
        return dict(self.stances).get(short_id(member))

    @property
    def entries(self) -> tuple[str, ...]:
        """The entries that precede the addresses in the member's record."""
        listed = "/".join(stance.value + name for name, stance in self.stances)
        return (self.entry, STANCES + listed) if listed else (self.entry,)

    @property
    def entry(self) -> str:
        """The first of the ``entries``."""
        letters = {
            "p": self.has_published,
            "t": self.is_transferring,
            "e": self.has_late_weights,
            "s": self.waits_briefly,
            "f": self.is_disk_full,
            **{flag: loss in self.lost for flag, loss in _loss_flags(self.round).items()},
        }
        flags = "".join(letter for letter, applies in letters.items() if applies)
        return f"{ACTIVITY}{self.round}/{self.task.value}/{self.usual_seconds}/{flags}"


def read_activity(addrs: Sequence[str]) -> Activity | None:
    """Return the activity in a record's addresses; None if it has no valid one."""
    if not addrs or (found := _ENTRY.fullmatch(addrs[0])) is None:
        return None
    round, task, seconds, flags = found.groups()
    listed = [part for addr in addrs[1:2] if addr.startswith(STANCES) for part in addr.split("/")]
    parts = filter(None, map(_STANCE.fullmatch, listed[STANCES.count("/") :][:MAX_STANCES]))
    stances = tuple((part[2], Stance(part[1])) for part in parts)
    return Activity(
        int(round),
        Task(task),
        int(seconds),
        has_published="p" in flags,
        is_transferring="t" in flags,
        has_late_weights="e" in flags,
        stances=stances,
        waits_briefly="s" in flags,
        is_disk_full="f" in flags,
        lost=frozenset(loss for flag, loss in _loss_flags(int(round)).items() if flag in flags),
    )
