"""An argument parser whose errors take one line and suggest the nearest correct word."""

import argparse
import difflib
import os
import sys
from collections.abc import Iterable, Sequence
from typing import Any, NoReturn

from p2pfl_torrent.core.errors import hide_secrets, quoted, shorten
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.wording import escape_controls

USAGE_ERROR = 2  # exit code for wrong arguments, as argparse has it
MAX_LISTED = 12  # most choices to list in an error message
PATH_METAVARS = ("CONFIG", "DIR", "FILE", "FLEET", "RUN")  # metavars of arguments that are paths


class CommandParser(argparse.ArgumentParser):
    """An ``ArgumentParser`` that reports an error in one line, also for its subcommands."""

    def error(self, message: str) -> NoReturn:
        """Print the error and how to get help; SystemExit with 2."""
        message = escape_controls(hide_secrets(message))
        self.exit(USAGE_ERROR, f"{self.prog}: {message}; `{self.prog} --help` tells more.\n")

    def _get_value(self, action: argparse.Action, arg_string: str) -> Any:
        if action.metavar in PATH_METAVARS:  # shells do not expand the ~ in --state=~/peer
            arg_string = os.path.expanduser(arg_string)
        elif action.choices is not None and action.nargs != argparse.PARSER:
            arg_string = match_word(arg_string, map(str, action.choices))
        return super()._get_value(action, arg_string)

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        # Replaces argparse's own message, which lists all choices even for a single typo.
        if action.choices is None or value in action.choices:
            return
        hint = suggestion(value, action.choices)
        if action.option_strings:
            raise argparse.ArgumentError(action, f"there is no {quoted(value)}{hint}")
        self.error(f"there is no {str(action.metavar).lower()} {quoted(value)}{hint}")

    def parse(self, argv: Sequence[str] | None) -> argparse.Namespace:
        """Parse arguments, by default the process's own; SystemExit after help or a mistake.

        If a shell asks for completions, prints them and ends the process.
        """
        if "_ARGCOMPLETE" in os.environ:
            import argcomplete

            argcomplete.autocomplete(self)
        words = sys.argv[1:] if argv is None else list(argv)
        parser, rest = self, words
        for action in self._actions:
            if isinstance(action.choices, dict) and words and words[0] in action.choices:
                parser, rest = action.choices[words[0]], words[1:]
        parser.reject_unknown_options(rest)
        return self.parse_args(words)

    def reject_unknown_options(self, words: Sequence[str]) -> None:
        """Report the first unknown long option; SystemExit with 2.

        argparse reports a missing argument first, which may be missing only because its option is
        misspelt.
        """
        known = self._option_string_actions
        passes_rest_on = any(action.nargs == argparse.REMAINDER for action in self._actions)
        is_value = False
        for word in words:
            name = word.partition("=")[0]
            if name == "--" or (passes_rest_on and not is_value and not word.startswith("-")):
                return
            is_value = word in known and known[word].nargs != 0
            if name.startswith("--") and not any(option.startswith(name) for option in known):
                self.error(f"there is no option {shorten(name)}{suggestion(name, known)}")


def suggestion(word: object, known: Iterable[str]) -> str:
    """Return `` (did you mean X?)`` for the closest known word.

    If none is close, lists all known words, or returns nothing if there are too many.
    """
    names = [name for name in known if name not in ("-h", "--help", "--debug")]
    close = difflib.get_close_matches(str(word), names, n=1)
    if close:
        return f" (did you mean {close[0]}?)"
    return f" (there are {', '.join(names)})" if 0 < len(names) <= MAX_LISTED else ""
