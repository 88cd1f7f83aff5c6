"""What ``Peer.sum`` returns."""

from collections.abc import Iterator, Mapping
from typing import Any


class SumResult(Mapping[str, Any]):
    """The result of ``sum``: a mapping from each name to its sum, the same at every member.

    A sum is a tensor on the CPU if this site passed a tensor. Otherwise it is a number, or a numpy
    array if it has dimensions. It is int64 if all members passed integers, and otherwise float64.

    Attributes:
        members: whose values it contains: their names in ``swarm.sites``, or else their PeerIds.
        by_site: for each member that passed ``show``, those numbers.
    """

    def __init__(
        self,
        sums: Mapping[str, Any],
        members: tuple[str, ...],
        by_site: Mapping[str, Mapping[str, float]],
    ) -> None:
        self._sums = dict(sums)
        self.members = members
        self.by_site = by_site

    def __getitem__(self, name: str) -> Any:
        return self._sums[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._sums)

    def __len__(self) -> int:
        return len(self._sums)

    def __repr__(self) -> str:
        return f"SumResult({self._sums!r}, members={self.members!r}, by_site={self.by_site!r})"
