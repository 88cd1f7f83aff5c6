"""Unites the sites' lists of names."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

from p2pfl_torrent.core.agreement.messages import MAX_NAME_BYTES, MAX_NAMES, Name, Names, encode
from p2pfl_torrent.core.errors import SumError

MAX_SLIPS = 10  # a site with more variants within its own list, as in a vocabulary, means them


def in_order[N: Name](names: Iterable[N]) -> tuple[N, ...]:
    """Sort names: first numbers by value, then texts by code point."""
    return tuple(sorted(names, key=lambda name: (isinstance(name, str), name)))


def check_size(lists: Mapping[str, Collection[Name]], whose: str) -> None:
    """Raise SumError if an agreement cannot hold these names."""
    count = sum(map(len, lists.values()))
    size = len(encode({key: list(names) for key, names in lists.items()}))
    if count > MAX_NAMES or size > MAX_NAME_BYTES:
        raise SumError(
            f"{whose} {count:,} names of {size:,} bytes, but agree takes {MAX_NAMES:,} names of "
            f"{MAX_NAME_BYTES:,} bytes: leave out the rare ones."
        )


class Unions:
    """The unions of the lists that were added so far."""

    def __init__(self) -> None:
        self._counts: defaultdict[str, Counter[Name]] = defaultdict(Counter)
        self._case_sensitive: set[str] = set()
        self._sites = 0
        # For each key, the lists of those sites that have no name in common with another site.
        self._unshared: defaultdict[str, list[set[Name]]] = defaultdict(list)

    def add(self, lists: Names) -> None:
        """Add one site's lists; SumError if the unions become too large."""
        self._sites += 1
        for key, names in lists.items():
            own = set(names)
            self._unshared[key] = [each for each in self._unshared[key] if each.isdisjoint(own)]
            if own and self._counts[key].keys().isdisjoint(own):
                self._unshared[key].append(own)
            self._counts[key].update(names)
            if len(names) - len(set(map(_folded, names))) > MAX_SLIPS:
                self._case_sensitive.add(key)
        check_size(self._counts, "Together, the sites have at least")

    def names(self) -> Names:
        """Return the sorted unions."""
        return {key: in_order(self._counts[key]) for key in sorted(self._counts)}

    def similar(self) -> Iterator[tuple[str, Name, Name]]:
        """Yield pairs that differ only in case or spaces, unless every site has both names."""
        for key in sorted(self._counts.keys() - self._case_sensitive):
            counts = self._counts[key]
            spellings: dict[str, Name] = {}
            for name in in_order(counts):
                first = spellings.setdefault(_folded(name), name)
                if first != name and min(counts[first], counts[name]) < self._sites:
                    yield key, first, name

    def unshared(self) -> Iterator[tuple[str, Name, Name]]:
        """Yield the keys of lists in which a site shares no name, with an example of each side."""
        for key, lists in sorted(self._unshared.items()):
            by_first_name = {in_order(names)[0]: names for names in lists}
            for first in in_order(by_first_name)[:1]:
                others = in_order(self._counts[key].keys() - by_first_name[first])
                if others and not are_similar(first, others[0]):
                    yield key, first, others[0]


def are_similar(one: Name, other: Name) -> bool:
    """Whether two names differ at most in case, spaces or type."""
    return _folded(one) == _folded(other)


def _folded(name: Name) -> str:
    return "".join(str(name).casefold().split())
