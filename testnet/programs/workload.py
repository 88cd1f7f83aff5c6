"""What the peers of a fleet run, and which keys of their configuration the user has given."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pfl_torrent.cli import program_copy
from p2pfl_torrent.config import PeerConfig, read_yaml
from p2pfl_torrent.config.key_validation import check_keys, flatten
from p2pfl_torrent.config.plain_names import PLAIN_NAMES
from p2pfl_torrent.core.errors import ConfigError, quoted
from testnet.testnet_errors import DescriptionError

Keys = Mapping[str, Any]
"""Values of the peers' configuration, by the dotted names of their keys."""

DATA_KEY, DATA_VARIABLE = "task.data_root", "P2PFL_TORRENT_DATA"
PLACEHOLDER = re.compile(r"\{([\w.-]+)\}")
SET_BY_TESTNET = frozenset(
    {*program_copy.common_keys({}), *program_copy.own_keys(0, Path(), Path(), (), "")}
)


@dataclass(frozen=True, slots=True)
class SwarmFile:
    """A YAML file with a configuration, by its absolute path, and whether the program gets it."""

    path: str
    keys: Keys
    is_argument: bool = field(default=True, repr=False)  # a sweep names its runs by the repr

    @property
    def is_for_one_site(self) -> bool:
        """Whether it is a site's own file, as ``p2pfl-torrent init`` writes them."""
        return bool(self.keys.get("swarm.site") or self.keys.get("task.part"))


@dataclass(frozen=True, slots=True)
class Workload:
    """A program or a built-in recipe, with its settings. Methods take a peer's number, from 1.

    Attributes:
        program: absolute path of the user's program; "" for the recipe in ``task.recipe``.
        arguments: for the program, after its files.
        directory: the user's working directory.
        settings: the keys from the command line.
        fleet_keys: the keys from the fleet's file.
        placeholders: further values for ``expand``, such as those of the program's own flags.
    """

    program: str = ""
    arguments: tuple[str, ...] = ()
    directory: str = ""
    files: tuple[SwarmFile, ...] = ()
    settings: Keys = field(default_factory=dict)
    fleet_keys: Keys = field(default_factory=dict)
    placeholders: Mapping[str, str] = field(default_factory=dict, repr=False)

    @property
    def is_built_in(self) -> bool:
        """Whether the user has given neither a program nor a swarm's file."""
        return not self.program and not self.files

    @property
    def site_files(self) -> list[SwarmFile]:
        """The files of which each peer gets one. A single site's file goes to all peers instead."""
        found = [file for file in self.files if file.is_for_one_site]
        if all(isinstance(file.keys.get("task.part"), int) for file in found):
            found.sort(key=lambda file: file.keys["task.part"])
        return found if len(found) > 1 else []

    def files_of(self, number: int) -> list[SwarmFile]:
        """Return a peer's files, its site's own one last; for the number 0, those of all peers."""
        own = self.site_files
        return [*(file for file in self.files if file not in own), *own[number - 1 : number]]

    def file_keys(self, number: int) -> dict[str, Any]:
        """Return the keys in a peer's files."""
        return {key: value for file in self.files_of(number) for key, value in file.keys.items()}

    def overrides(self, number: int) -> dict[str, Any]:
        """Return the keys that replace a program's own. A swarm's file outranks the fleet's."""
        in_files = self.file_keys(number)
        keys = {key: value for key, value in self.fleet_keys.items() if key not in in_files}
        keys.update(self.settings)
        if data := self.data(number):
            keys[DATA_KEY] = data
        return keys

    def given_keys(self, number: int) -> dict[str, Any]:
        """Return all keys that were given for a peer."""
        return {**self.file_keys(number), **self.overrides(number)}

    def data(self, number: int) -> str:
        """Return the absolute path of a peer's data; "" if none was given."""
        folder = self._value(DATA_KEY, number)
        return self.expand(folder, number) if isinstance(folder, str) else ""

    def expand(self, text: str, number: int) -> str:
        """Replace ``{part}``, ``{peer}``, ``{seed}`` and keys such as ``{task.lr}`` in a text."""
        seed = self._value("swarm.seed", number) or 0
        own = {"part": number, "peer": f"peer-{number}", "seed": seed}
        values = {**self.placeholders, **self.settings, **own}
        return PLACEHOLDER.sub(lambda found: str(values.get(found[1], found[0])), text)

    def _value(self, key: str, number: int) -> object:
        return {**self.fleet_keys, **self.file_keys(number), **self.settings}.get(key)


def read_workload(
    files: Sequence[str], arguments: Sequence[str], settings: Keys, configs: Sequence[str] = ()
) -> Workload:
    """Read the program and the files that a command line names.

    Args:
        configs: YAML files that the program does not get as arguments.

    Raises:
        P2PFLError: a file is missing or wrong, or a key cannot be set.
    """
    others = [name for name in files if not name.lower().endswith((".yaml", ".yml"))]
    if others:
        program_copy.check_program(others[0], "python -m testnet up FLEET")
    if len(others) > 1:
        raise DescriptionError(
            f"{quoted(others[1])} is not a YAML file: write the program's own arguments after --."
        )
    if arguments and not others:
        raise DescriptionError("The arguments after -- are for a program: name it after the fleet.")
    if taken := sorted(name for name in settings if PLAIN_NAMES.get(name, name) in SET_BY_TESTNET):
        hint = "use --peers" if taken[0] == "federate.client_num" else "leave it out"
        raise DescriptionError(f"The testnet sets {taken[0]} itself: {hint}.")
    return Workload(
        program=os.path.realpath(others[0]) if others else "",
        arguments=tuple(arguments),
        directory=os.getcwd(),
        files=tuple(
            _read_file(Path(name), is_argument=name in files)
            for name in (*configs, *files)
            if name not in others
        ),
        settings=checked_keys(settings),
    )


def checked_keys(data: object) -> dict[str, Any]:
    """Return nested or dotted keys by their dotted names; ConfigError if one is unknown."""
    return flatten(PeerConfig, check_keys(PeerConfig, data))


def _read_file(path: Path, *, is_argument: bool) -> SwarmFile:
    data = read_yaml(path)
    try:
        return SwarmFile(os.path.realpath(path), checked_keys(data), is_argument)
    except ConfigError as error:
        raise DescriptionError(f"{path}: {error}") from error
