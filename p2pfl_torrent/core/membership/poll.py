"""Counts the votes of named voters, such as the model that each member has."""

from collections.abc import Iterable
from typing import Any


class Poll[Voter, Value: bytes | str | tuple[Any, ...]]:
    """The result of some votes, each given as (voter, value).

    Attributes:
        voters: for each value, in the order of the votes.
        leaders: the values with the most votes, in the order of their first votes.
    """

    def __init__(self, votes: Iterable[tuple[Voter, Value]]) -> None:
        self.voters: dict[Value, list[Voter]] = {}
        for voter, value in votes:
            self.voters.setdefault(value, []).append(voter)
        most = max(map(len, self.voters.values()), default=0)
        self.leaders = [value for value, voters in self.voters.items() if len(voters) == most]

    @property
    def winner(self) -> Value:
        """The lowest leader, so that all peers break a tie alike. There must be a vote."""
        return min(self.leaders)
