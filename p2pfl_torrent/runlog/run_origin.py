"""``origin.json``: the command, the versions and the files that have made a fleet's run."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.runlog.log_reader import read_json
from p2pfl_torrent.wording import joined, some_of

ORIGIN = "origin.json"

CHANGING = "changed during the run"
"""Replaces the hash of a file that was different at the end of a run."""


@dataclass(frozen=True, slots=True)
class RunOrigin:
    """The command, versions and files that have made a run.

    Attributes:
        directory: a hash of the path in which the command was given.
        versions: of Python and of packages, by name.
        files: a hash of each file or folder that the command names, by its path from there.
        trace: that of a virtual run that has ended; else "".
    """

    command: str
    directory: str
    versions: Mapping[str, str]
    files: Mapping[str, str]
    trace: str = ""

    def facts(self) -> Iterator[tuple[str, str]]:
        """Yield the rows of a table, without the trace."""
        yield "command", self.command
        yield from self.versions.items()
        yield from ((f"hash of {path}", digest) for path, digest in self.files.items())


def read_origin(directory: Path) -> RunOrigin | None:
    """Read a run's origin; None if it has none.

    Raises:
        RunLogError: the file cannot be read or is not valid.
    """
    return read_json(directory / ORIGIN, RunOrigin)


def describe_mixture(origins: Sequence[RunOrigin | None]) -> Iterator[str]:
    """Yield a sentence for each way in which runs were made differently."""
    known = [origin for origin in origins if origin is not None]
    if 0 < len(known) < len(origins):
        yield "Some runs have not recorded their versions and files, which may have changed since."
    versions = _values_by_name([origin.versions for origin in known])
    if mixed := [f"{name} {joined(found)}" for name, found in versions.items() if len(found) > 1]:
        yield f"The runs have different versions, which can change figures: {'; '.join(mixed)}."
    files = _values_by_name([origin.files for origin in known])
    if changed := [path for path, found in files.items() if len(found) > 1 or CHANGING in found]:
        yield f"The content of {some_of(changed)} has changed between or during the runs."


def _values_by_name(mappings: Sequence[Mapping[str, str]]) -> dict[str, list[str]]:
    names = dict.fromkeys(name for each in mappings for name in each)
    return {name: sorted({each[name] for each in mappings if name in each}) for name in names}
