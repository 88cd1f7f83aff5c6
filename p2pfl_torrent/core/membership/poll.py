"""Counts the votes of named voters, such as the model that each member has."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic, TypeVar

_Voter = TypeVar("_Voter")
_Value = TypeVar("_Value", bound=bytes | str | tuple[Any, ...])


class Poll(Generic[_Voter, _Value]):
    """The result of some votes, each given as (voter, value).

    Attributes:
        voters: for each value, in the order of the votes.
        leaders: the values with the most votes, in the order of their first votes.
    """

    def __init__(self, votes: Iterable[tuple[_Voter, _Value]]) -> None:
        self.voters: dict[_Value, list[_Voter]] = {}
        for voter, value in votes:
            self.voters.setdefault(value, []).append(voter)
        most = max(map(len, self.voters.values()), default=0)
        self.leaders = [value for value, voters in self.voters.items() if len(voters) == most]

    @property
    def winner(self) -> _Value:
        """The lowest leader, so that all peers break a tie alike. There must be a vote."""
        return min(self.leaders)
