"""Writes ``docs/reference/command-line.md`` from the argument parsers.

python scripts/command_line_reference.py           # writes the page
python scripts/command_line_reference.py --check   # exit 1 if it is not up to date
"""

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

if __name__ == "__main__":  # run as a file, Python only finds modules in the folder scripts/
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from p2pfl_torrent.cli import arguments as product
from testnet import arguments as testnet

PAGE = Path(__file__).resolve().parent.parent / "docs" / "reference" / "command-line.md"

INTRODUCTION = """\
# Command line

Made by `python scripts/command_line_reference.py` from what `--help` prints. Defaults are
in parentheses. Every command takes `--debug`, which shows the traceback of an error.
With `--json -`, the JSON goes to standard output.

| Exit code | Meaning |
| --- | --- |
| 0 | it worked |
| 1 | it failed; a sentence on standard error says why and what to do |
| 2 | the arguments are wrong |
| 130 | Ctrl-C or SIGTERM |
"""

_COMMON = {"--help", "--debug"}
"""Options of every command, which the sections leave out."""

_EXPLAINED_BY = {
    "p2pfl-torrent join": "p2pfl-torrent demo",
    "p2pfl-torrent topology": "p2pfl-torrent join",
    "p2pfl-torrent invite": "p2pfl-torrent join",
    "p2pfl-torrent next": "p2pfl-torrent init",
    "p2pfl-torrent doctor": "p2pfl-torrent topology",
    "python -m testnet up": "python -m testnet plan",
    "python -m testnet sweep": "python -m testnet up",
    "python -m testnet render": "python -m testnet plan",
}
"""Commands whose sections only name the arguments that they share with another command."""


def markdown() -> str:
    """Return the page: a section for each program, with a section for each of its commands."""
    parts = [INTRODUCTION]
    for parser in (product._parser(), testnet._parser()):
        parts += [f"\n## {parser.prog}\n", _prose(parser.description), ""]
        commands = {command.prog: command for command in _commands(parser)}
        for name, command in commands.items():
            parts += _section(
                command, commands[_EXPLAINED_BY[name]] if name in _EXPLAINED_BY else None
            )
    return re.sub(r"\n{3,}", "\n\n", "\n".join(parts)).rstrip("\n") + "\n"


def main(arguments: list[str]) -> int:
    """Write the page, or check it."""
    text = markdown()
    if "--check" in arguments:
        return 0 if PAGE.exists() and PAGE.read_text(encoding="utf-8") == text else 1
    PAGE.write_text(text, encoding="utf-8")
    return 0


def _commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in parser._actions:  # argparse has no public method for this
        if isinstance(action, argparse._SubParsersAction):
            yield from dict.fromkeys(action.choices.values())  # once, also with aliases


def _section(
    command: argparse.ArgumentParser, other: argparse.ArgumentParser | None
) -> Iterator[str]:
    yield f"### {command.prog}\n"
    yield _prose(command.description)
    _, _, example = (command.epilog or "").partition("example:\n")
    if example:
        commands = re.sub(r"^  ", "", example, flags=re.MULTILINE).rstrip().replace(" && ", "\n")
        yield f"\n<!-- not run: an example -->\n```sh\n{commands}\n```"
    yield ""
    arguments = _arguments(command)
    shared = [each for each in arguments if other and each in _arguments(other)]
    for name, meaning in arguments:
        if (name, meaning) not in shared:
            yield f"- `{name}`: {meaning}"
    if other and shared:
        names = ", ".join(f"`{re.split('[ ,]', name)[0]}`" for name, _ in shared)
        yield f"- {names}: as for [`{other.prog.split()[-1]}`](#{other.prog.replace(' ', '-')})"
    yield ""


def _arguments(command: argparse.ArgumentParser) -> list[tuple[str, str]]:
    """Return the name and the meaning of each argument of a command."""
    return [
        (_name(action), _prose(action.help).replace("JSON; - is standard output", "JSON"))
        for action in command._actions
        if action.help != argparse.SUPPRESS and not _COMMON & set(action.option_strings)
    ]


def _name(action: argparse.Action) -> str:
    """Return an argument as users type it, such as ``--peers N``."""
    choices = ",".join(map(str, action.choices or ()))
    names = action.metavar or choices or (action.dest.upper() if action.nargs != 0 else "")
    values = " ".join(names) if isinstance(names, tuple) else names
    return " ".join(part for part in (", ".join(action.option_strings), values) if part)


def _prose(text: str | None) -> str:
    """Escape characters of plain text that have a meaning in Markdown."""
    return re.sub(r"([*_<\[])", r"\\\1", text or "")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
