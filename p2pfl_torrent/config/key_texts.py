"""Describes all keys: for the reference page, and as comments in a new configuration file."""

import textwrap
from collections.abc import Collection, Iterator
from dataclasses import MISSING, Field, dataclass
from operator import attrgetter
from typing import Any, get_args

import yaml

from p2pfl_torrent.config.config_schema import iterate_keys
from p2pfl_torrent.config.open_keys import (
    AUTO,
    MODE,
    PACE_KEYS,
    ROUNDS,
    Settings,
    is_auto,
    is_given,
    unset_word,
    with_settings,
)
from p2pfl_torrent.config.peer_config import PeerConfig
from p2pfl_torrent.config.plain_names import PLAIN_NAME_OF
from p2pfl_torrent.core.run_length import rounds_as_written

GENESIS, LOCAL = "genesis", "local"  # the scopes of keys

WIDTH = 100
SHARED = " (shared)"
"""Appended to the comment of a key that must be the same at all peers."""

HEADER = """\
# Every peer of the swarm needs this file. Keys marked (shared) must be the same at all peers, the
# others may differ. A missing key has its default value.
"""


def annotated_yaml(config: PeerConfig, keys: Collection[str], commented: Collection[str]) -> str:
    """Write YAML with a comment for each key; ``PeerConfig.load`` reads it as ``config``.

    Args:
        keys: keys to write even if they have their default, such as ``swarm.name``.
        commented: keys to write as comments, if they are not written anyway.
    """
    return yaml_with_comments(HEADER, written_keys(config, keys), commented_keys(config, commented))


def commented_keys(config: PeerConfig, keys: Collection[str]) -> dict[str, Any]:
    """Return the values to show in comments."""
    return {path: attrgetter(path)(_as_written(config)) for path in keys}


def written_keys(config: PeerConfig, keys: Collection[str]) -> dict[str, Any]:
    """Return the values of ``keys`` and all that differ from the default, except chosen ones.

    A time-out changes a run by being set, so it is among them if it is set, whatever its value.
    """
    keys = {*keys} - {*PACE_KEYS} | {path for path in PACE_KEYS if is_given(config, path)}
    default = PeerConfig()
    as_written = _as_written(config)
    filled = dict(config._origin.filled).keys() - {MODE}
    values = {path: attrgetter(path)(as_written) for path, _, _ in iterate_keys(PeerConfig)}
    values[ROUNDS] = rounds_as_written(config.rounds)
    return {
        path: value
        for path, value in values.items()
        if path not in filled and (path in keys or value != attrgetter(path)(default))
    }


def _as_written(config: PeerConfig) -> PeerConfig:
    return with_settings(config, {MODE: AUTO}) if is_auto(config) else config


def yaml_with_comments(header: str, written: Settings, commented: Settings) -> str:
    """Write values by their dotted keys as YAML, each below a comment with its meaning.

    Args:
        commented: values to write as comments, unless ``written`` has their key.
    """
    lines = [header]
    opened: list[str] = []
    for path, item, hint in iterate_keys(PeerConfig):
        if path not in written and path not in commented:
            continue
        *groups, name = path.split(".")
        lines += _headings(opened, groups)
        opened = groups
        margin = "  " * len(groups)
        meaning = item.metadata["meaning"]
        choices = [choice for choice in get_args(hint) if isinstance(choice, str)]
        choices += item.metadata["choices"]
        if choices and not all(choice in meaning for choice in choices):
            meaning = f"{meaning}; one of {', '.join(choices)}"
        if path in PLAIN_NAME_OF:
            meaning = f"{meaning}. Plain name: {PLAIN_NAME_OF[path]}"
        lines += textwrap.wrap(
            f"{meaning}{SHARED if item.metadata['term'] else ''}",
            WIDTH,
            initial_indent=f"{margin}# ",
            subsequent_indent=f"{margin}#   ",  # deeper, so that it does not look like a key
        )
        if path not in written:
            value = unset_word(path) if path in PACE_KEYS else yaml_value(commented[path])
            lines.append(f"{margin}# {name}: {value}")
        elif len(line := f"{margin}{name}: {yaml_value(written[path])}") <= WIDTH:
            lines.append(line)
        else:  # an entry on each line
            block = _dump({name: written[path]}, sort_keys=False)
            lines += textwrap.indent(block.replace("\n- ", "\n  - "), margin).splitlines()
    return "\n".join(lines) + "\n"


def _headings(opened: list[str], groups: list[str]) -> Iterator[str]:
    """Yield the headings of new sections, with an empty line before each top-level one."""
    same = 0
    while same < min(len(opened), len(groups)) and opened[same] == groups[same]:
        same += 1
    for depth, group in enumerate(groups[same:], same):
        if depth == 0 and opened:
            yield ""
        yield f"{'  ' * depth}{group}:"


def yaml_value(value: Any) -> str:
    """Return a value as one line of YAML."""
    text = _dump(value, default_flow_style=True)
    return text.removesuffix("\n").removesuffix("\n...")


class _Dumper(yaml.SafeDumper):
    """Escapes line breaks, which would end a comment or lose their indentation."""

    def represent_str(self, data: str) -> yaml.ScalarNode:
        """Return a text's node."""
        style = None if data.isprintable() else '"'
        return self.represent_scalar("tag:yaml.org,2002:str", data, style=style)


_Dumper.add_representer(str, _Dumper.represent_str)


def _dump(value: Any, **options: Any) -> str:
    return str(yaml.dump(value, Dumper=_Dumper, width=1 << 20, allow_unicode=True, **options))


@dataclass(frozen=True, slots=True)
class KeyReference:
    """One key: a row of the reference."""

    path: str
    type: str
    default: str
    scope: str
    meaning: str
    why: str


def list_keys() -> Iterator[KeyReference]:
    """Yield all keys in the order of the schema."""
    for path, item, hint in iterate_keys(PeerConfig):
        bounds = str(item.metadata["bounds"])
        type_name = " or ".join(item.metadata["choices"]) or _type_name(hint)
        yield KeyReference(
            path,
            f"{type_name}{_unit(hint) if bounds else ''}{bounds}",
            _default_text(item),
            GENESIS if item.metadata["term"] else LOCAL,
            item.metadata["meaning"],
            item.metadata["why"],
        )


def _unit(hint: Any) -> str:
    if hint is str:
        return ", characters: "
    return " " if hint in (int, float) else ", entries: "


def _default_text(item: Field[Any]) -> str:
    if item.default_factory is not MISSING:
        value = item.default_factory()
    else:
        value = item.default
    text = yaml.safe_dump(value, default_flow_style=True).removesuffix("\n...\n").strip()
    return "empty" if text in ("''", "[]", "{}") else text


_NAMES = {int: "whole number", float: "number", str: "text", bool: "true or false"}


def _type_name(hint: Any) -> str:
    choices = get_args(hint)
    if choices and all(isinstance(choice, str) for choice in choices):
        return " or ".join(choices)
    if hint in _NAMES:
        return _NAMES[hint]
    words = [_NAMES.get(choice) or _type_name(choice) for choice in choices]
    return f"list of {words[0]}" if len(words) == 1 else f"{words[0]}: {words[1]}"
