"""Hashes the inputs of a job: what its program takes from outside, and does not write itself.

These are its code, the environment variables and text files that it reads, and its number of
samples. Python reports no reads of variables, and none of files from before this package is
imported. So whatever the command or the code names counts as read.
"""

import hashlib
import os
import re
import stat
import sys
import sysconfig
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

from p2pfl_torrent.store.temporary_state import OUTPUT
from p2pfl_torrent.system.file_use import MAX_FILES, file_use, may_be_input, open_for_writing
from p2pfl_torrent.system.files import open_file

SAMPLES = "num_samples"
VARIABLE = "$"  # begins the name of an input that is an environment variable
NO_TEXT = ""  # the value of a file that is missing, empty, or binary as checkpoints are
HASHED_BYTES = 1 << 18  # of a longer file, which holds data, the rest counts only by its size
SETTINGS_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf")
"""Of files that may name other ones."""

_OF_MACHINE = re.compile(
    r"PATH|PYTHONPATH|LD_LIBRARY_PATH|(OLD)?PWD|SHLVL|TERM|DISPLAY|COLUMNS|LINES|SSH_\w+|TMUX\w*"
    r"|\w+_VISIBLE_DEVICES|\w+_NUM_THREADS|MASTER_(ADDR|PORT)|\w+_RESTART_COUNT|TORCHELASTIC_\w+"
    r"|CUDA_LAUNCH_BLOCKING|PYTORCH_\w*ALLOC_CONF|NCCL_\w+|_?P2PFL_TORRENT_(?!DATA)\w+"
)
"""Variables that change between two starts of one job."""

_OF_ATTEMPT = re.compile(r"RESUM|RESTART|CHECKPOINT|CKPT|JOB_?ID$", re.IGNORECASE)
"""Variables that change if a job is submitted again to resume."""

_QUOTED_NAME = re.compile(r"""(?<=["'$])\{?([A-Za-z]\w*|_\w+)""")  # shells set ``_``
_FILE_NAME = r"[\w./\\~:-]{0,255}\.[A-Za-z][A-Za-z0-9]{0,6}"
_QUOTED_FILE = re.compile(rf"""(?<=["']){_FILE_NAME}(?=["'])""")
_FILE_IN_SETTINGS = re.compile(rf"(?<![\w./\\~:-]){_FILE_NAME}\b")


@dataclass(frozen=True, slots=True)
class _Source:
    """One part of the user's code: its hash, and the variables and files that it may name."""

    path: str
    value: str
    variables: frozenset[str]
    files: frozenset[str]


def job_inputs(samples: int | None) -> dict[str, str]:
    """Return the hash of each input by its name, or ``OUTPUT`` for a file that the program writes.

    It has all variables, since a later start may have imported more code that names some.
    """
    inputs = {VARIABLE + ascii(name): digest(value) for name, value in os.environ.items()}
    if samples is not None:
        inputs[SAMPLES] = digest(samples)
    sources = list(_sources())
    with suppress(FileNotFoundError):  # the working directory was deleted
        inputs |= _files(sources)
    return inputs | {source.path: source.value for source in sources if source.path}


def changed_inputs(
    earlier: Mapping[str, str], start: Mapping[str, str], *, is_resuming: bool
) -> list[str]:
    """Return the inputs that this start has in common with an earlier one, and that differ."""
    variables = [
        name
        for name in sorted(_named_variables(_sources()))
        if earlier.get(VARIABLE + ascii(name)) != start.get(VARIABLE + ascii(name))
        if not (is_resuming and _OF_ATTEMPT.search(name))
    ]
    others = [
        name
        for name, value in start.items()
        if not name.startswith(VARIABLE) and earlier.get(name, value) != value
        if OUTPUT not in (earlier[name], value)
    ]
    return [*variables, *others]


def continued_inputs(earlier: Mapping[str, str], start: Mapping[str, str]) -> dict[str, str]:
    """Return the inputs of a job that has been started again, with those that it reads later."""
    kept = {name: value for name, value in earlier.items() if not name.startswith(VARIABLE)}
    return with_outputs({**kept, **start}, [earlier])


def with_outputs(inputs: Mapping[str, str], others: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return a start's inputs without the values of those files that other starts have written."""
    outputs = {name for other in others for name, value in other.items() if value == OUTPUT}
    return {name: OUTPUT if name in outputs else value for name, value in inputs.items()}


def digest(value: object) -> str:
    """Return a short hash that tells two values apart. It can confirm a guess: keep it private."""
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:8]


def _files(sources: Collection[_Source]) -> dict[str, str]:
    """Return the value of each file that the program has read, or that something names."""
    read = file_use.read.copy()
    given = [os.environ[name] for name in _named_variables(sources) if name in os.environ]
    given += [each.rpartition("=")[2].removeprefix("@") for each in sys.argv[1:]]
    paths = [*filter(os.path.isfile, _paths(given, "")), *read]
    for source in sources:
        paths += _paths(source.files, os.path.dirname(source.path))
    logs = open_for_writing()
    values: dict[str, str] = {}
    for path in paths:  # which grows
        if path in values or len(values) >= 2 * MAX_FILES:
            continue
        status = _status(path)
        if file_use.has_written(path) or (status and (status.st_dev, status.st_ino) in logs):
            values[path] = OUTPUT
            continue
        text = _text(path) if status else None
        values[path] = _value(text, status, read.get(path, file_use.began))
        if text and path not in read and path.endswith(SETTINGS_SUFFIXES):
            named = _paths(_FILE_IN_SETTINGS.findall(text), os.path.dirname(path))
            paths += filter(os.path.isfile, named)
    for path in values.keys() - read.keys():  # hashing them was no read by the program
        file_use.read.pop(path, None)
    file_use.read.update(read)
    return values


def _paths(names: Iterable[str], folder: str) -> Iterator[str]:
    """Yield the files that names may mean, in the working directory or in another one."""
    for name in sorted(names):
        places = (os.path.join(each, os.path.expanduser(name)) for each in ("", folder))
        yield from filter(may_be_input, dict.fromkeys(map(os.path.abspath, places)))


def _status(path: str) -> os.stat_result | None:
    """Return the status of a regular file; None for anything else, such as a pipe."""
    with suppress(OSError, ValueError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return status
    return None


def _text(path: str) -> str | None:
    """Return the beginning of a text file; None if it is binary or cannot be read."""
    with suppress(OSError), open_file(path) as file:
        head = file.read(1024)
        if b"\0" not in head and not head.startswith(b"\x80"):  # as a pickle does
            return (head + file.read(HASHED_BYTES)).decode(errors="surrogateescape")
    return None


def _value(text: str | None, status: os.stat_result | None, read_at: float) -> str:
    """Return a file's hash. If it was edited since the program read it, no other start has that."""
    if not text or status is None:
        return NO_TEXT
    is_edited = read_at < status.st_mtime <= time.time()
    return digest((text, status.st_size, is_edited and file_use.began))


def _named_variables(sources: Iterable[_Source]) -> set[str]:
    names = {name for source in sources for name in source.variables}
    return {name for name in names if not _OF_MACHINE.fullmatch(name)}


def _sources() -> Iterator[_Source]:
    """Yield each part of the user's own code that has been imported."""
    yield _scan("", "", " ".join(sys.orig_argv))  # as with ``python -c``
    installed = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib"))
    main_package = str(getattr(sys.modules.get("__main__"), "__package__", "")).partition(".")[0]
    for name, module in sys.modules.copy().items():
        file = getattr(module, "__dict__", {}).get("__file__")  # an attribute may import more
        package = name.partition(".")[0]
        if not isinstance(file, str) or not file.endswith(".py") or package == "p2pfl_torrent":
            continue
        is_library = file.startswith(installed) or f"-packages{os.sep}" in file
        if not is_library or package in ("__main__", main_package):
            yield _source_in(file)


@cache  # the process keeps running the code that it has imported
def _source_in(file: str) -> _Source:
    text = _text(file)
    return _scan(file, _value(text, _status(file), file_use.began), text or "")


def _scan(path: str, value: str, text: str) -> _Source:
    variables = frozenset(_QUOTED_NAME.findall(text))
    return _Source(path, value, variables, frozenset(_QUOTED_FILE.findall(text)))
