"""Reads a YAML file into dictionaries, lists and strings.

Numbers stay strings, as the type depends on the key: ``007`` can be a name or a number, and
``1e-3`` is a number, although it is text in YAML 1.1.
"""

import difflib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from p2pfl_torrent.config.text_file import read_text
from p2pfl_torrent.core.errors import ConfigError, quoted, shorten

MAX_FILE_BYTES = 1 << 20  # enough for a custom graph of 1,000 members with 200 neighbours each
MAX_VALUES = 1 << 19  # the most that such a file can have; also limits what aliases expand to
MAX_DEPTH = 32  # a configuration has 4; protects recursive functions from a stack overflow
TOO_DEEP = "lists or sections are nested too deeply"

_PARSER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # in C, 10 to 20 times faster, if available
_STANDARD = "tag:yaml.org,2002:"
_SCALARS = ("str", "int", "float", "bool", "timestamp")  # explicit tags of plain values
_NULLS = ("", "~", "null", "Null", "NULL")
_YIELDING = ("norm_policy", "auto")  # in files from `init` before 0.4; scripts add their own

_Event = Any  # one of yaml's event classes, which have different attributes


def read_yaml(file: Path, hint: str = "give the path of a YAML file.") -> Any:
    """Read a YAML file; ConfigError if that fails.

    Args:
        hint: advice for the error message if the file does not exist.
    """
    try:
        text = read_text(file, MAX_FILE_BYTES)
    except FileNotFoundError as error:
        raise ConfigError(f"{file} does not exist: {_similar_file(file) or hint}") from error
    except OSError as error:
        reason = error.strerror or "cannot be read"
        raise ConfigError(f"{file}: {reason}; give the path of a YAML file.") from error
    try:
        return parse_yaml(text)
    except yaml.MarkedYAMLError as error:
        line, problem = _describe(error, text)
        raise ConfigError(f"{file}: not valid YAML near line {line}: {problem}.") from error
    except yaml.YAMLError as error:  # a character that is not allowed in YAML
        raise ConfigError(f"{file}: not valid YAML; is it a text file?") from error


def parse_yaml(text: str) -> Any:
    """Parse YAML text; raises ``yaml.YAMLError`` if it is not valid."""
    return _DocumentBuilder(yaml.parse(text, _PARSER)).document()


class _DocumentBuilder:
    """Builds dictionaries and lists from the events of YAML's parser.

    PyYAML's own composer can overflow the C stack on nested brackets, and copies a merged mapping
    for every alias, which can take minutes and gigabytes.
    """

    def __init__(self, events: Iterator[_Event]) -> None:
        self._events = events
        self._anchors: dict[str, tuple[Any, int]] = {}  # value, and the number of values inside
        self._count = 0

    def document(self) -> Any:
        """Return the content of the only document; None if there is none."""
        found: list[Any] = []
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                if found:
                    raise _error("a second document begins here: use one file for each", event)
                found.append(self._value(next(self._events), 0))
        return found[0] if found else None

    def _value(self, event: _Event, depth: int) -> Any:
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise _error(f"there is no &{event.anchor} before *{event.anchor}", event)
            value, count = self._anchors[event.anchor]
            self._add(count, event)
            return value
        before = self._count
        self._add(1, event)
        if depth > MAX_DEPTH:
            raise _error(TOO_DEEP, event)
        if isinstance(event, yaml.MappingStartEvent):
            value = self._mapping(event, depth)
        elif isinstance(event, yaml.SequenceStartEvent):
            value = self._sequence(event, depth)
        else:
            value = _scalar(event)
        if event.anchor is not None:
            self._anchors[event.anchor] = value, self._count - before
        return value

    def _add(self, count: int, event: _Event) -> None:
        self._count += count
        if self._count > MAX_VALUES:
            raise _error(f"it has more than {MAX_VALUES:,} values, aliases (*name) included", event)

    def _sequence(self, start: _Event, depth: int) -> list[Any]:
        _check_tag(start, "seq")
        values = []
        while not isinstance(event := next(self._events), yaml.SequenceEndEvent):
            values.append(self._value(event, depth + 1))
        return values

    def _mapping(self, start: _Event, depth: int) -> dict[str, Any]:
        _check_tag(start, "map")
        own: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        while not isinstance(event := next(self._events), yaml.MappingEndEvent):
            name = self._value(event, depth + 1)
            value = self._value(next(self._events), depth + 1)
            if isinstance(event, yaml.ScalarEvent) and event.value == "<<" and not event.style:
                for base in value if isinstance(value, list) else [value]:
                    if not isinstance(base, dict):
                        raise _error("<< needs a section, such as *name of one marked &name", event)
                    merged = {**base, **merged}  # the first section takes precedence
            elif not isinstance(name, str):
                raise _error("not a key", event)
            elif depth == 0 and name in own and _are_sections(own[name], value):
                own[name] = dict(own[name] or {})  # an alias may refer to the first part
                for key, each in (value or {}).items():
                    if own[name].get(key) != each:
                        _add_entry(own[name], key, each, event)
            else:
                _add_entry(own, name, value, event)
        return {**merged, **own}


def _are_sections(first: object, second: object) -> bool:
    """Whether two values are parts of a section, as when lines were appended to a file."""
    return isinstance(first, dict | None) and isinstance(second, dict | None)


def _add_entry(entries: dict[str, Any], name: str, value: object, event: _Event) -> None:
    if name not in entries or (name, entries[name]) == _YIELDING:
        entries[name] = value
    elif (name, value) != _YIELDING:
        raise _error(f"{shorten(name)} is there twice", event)


def _scalar(event: _Event) -> str | None:
    if event.tag == f"{_STANDARD}null" or (
        not event.style and event.tag is None and event.value in _NULLS
    ):
        return None
    _check_tag(event, *_SCALARS)
    text: str = event.value
    return text


def _check_tag(event: _Event, *known: str) -> None:
    if event.tag is not None and event.tag not in ("!", *(f"{_STANDARD}{name}" for name in known)):
        raise _error(f"the tag {quoted(event.tag)} is not allowed", event)


def _error(problem: str, event: _Event) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)


def _similar_file(file: Path) -> str | None:
    """Suggest a file with a similar name in the same folder."""
    folder = file.parent
    beside = [path.name for path in folder.glob("*.y*ml")] if folder.is_dir() else []
    close = difflib.get_close_matches(file.name, beside, n=1, cutoff=0.75)
    return f"did you mean {folder / close[0]}?" if close else None


def _describe(error: yaml.MarkedYAMLError, text: str) -> tuple[int, str]:
    """Return the line of a mistake and a description."""
    mark, problem = error.problem_mark, error.problem or "it cannot be read"
    lines = text.rstrip().split("\n")
    if mark is None:
        return 1, problem
    if mark.line >= len(lines) or "end of stream" in problem or "stream end" in problem:
        return len(lines), "it ends before a bracket or a quote is closed"
    line = lines[mark.line]
    if line[mark.column : mark.column + 1] == "\t" or "a tab" in problem:
        problem = "there is a tab: indent with spaces"
    elif "cannot start" in problem:
        problem = f"a value cannot begin with {line[mark.column]}: put it in quotes"
    elif problem.startswith("mapping values"):
        problem = "there is a second colon, or the line is indented more than the one above"
    elif "nesting depth" in problem:  # libyaml's own limit
        problem = TOO_DEEP
    return mark.line + 1, problem
