"""Writes a command's result to a file or to standard output."""

import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

import msgspec

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.parsing.user_input import repair_texts
from p2pfl_torrent.system.files import write_private_file
from p2pfl_torrent.wording import escape_controls

STDOUT = "-"


class OutputError(P2PFLError):
    """The result cannot be written; the text names the file."""


def print_lines(*lines: object, file: TextIO | None = None) -> None:
    """Print each line at once, with control characters escaped: names and paths can have any."""
    print(*(escape_controls(str(line)) for line in lines), sep="\n", file=file, flush=True)


def write_json(target: str | None, result: Any, *, is_private: bool = False) -> None:
    """Write a result as JSON to a file, or to standard output for ``-``; None writes nothing.

    Args:
        is_private: whether only its owner may read the file.

    Raises:
        OutputError: the file cannot be written.
    """
    if target is None:
        return
    data = msgspec.json.encode(repair_texts(msgspec.to_builtins(result)))
    text = msgspec.json.format(data).decode() + "\n"
    if target == STDOUT:
        sys.stdout.write(_escaped(text, sys.stdout.encoding))
        sys.stdout.flush()
        return
    write_text(target, text, is_private=is_private)


def _escaped(text: str, encoding: str | None) -> str:
    """Escape the non-ASCII characters of JSON text if the stream's encoding lacks any of them."""
    try:
        text.encode(encoding or "utf-8")
    except UnicodeEncodeError:
        return re.sub(r"[^\x00-\x7f]", lambda found: json.dumps(found[0])[1:-1], text)
    return text


def write_text(target: str, text: str, *, is_private: bool = False) -> None:
    """Write a text file; OutputError if that fails."""
    try:
        path = Path(target)
        if is_private and (path.is_file() or not path.exists()):  # but not a pipe or a device
            write_private_file(path, text.encode(), overwrite=True)
        else:
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise OutputError(f"{target} cannot be written: {error.strerror}.") from error


def create_text_file(path: Path, text: str, *, is_private: bool) -> None:
    """Write a new text file; OSError if it exists. A failure leaves no file.

    Args:
        is_private: whether only its owner may read it, and git must ignore it.
    """
    if is_private:
        write_private_file(path, text.encode())
        _keep_out_of_git(path)
    else:
        path.touch(exist_ok=False)
        try:
            path.write_text(text, encoding="utf-8")
        except OSError:
            path.unlink()
            raise


def _keep_out_of_git(path: Path) -> None:
    """Add a file to the ``.gitignore`` beside it. The folder may become a repository later."""
    rule = b"/" + re.sub(rb"[][*?\\ ]", rb"\\\g<0>", os.fsencode(path.name))
    with suppress(OSError), path.with_name(".gitignore").open("a+b") as rules:
        rules.seek(0)
        text = rules.read()
        if rule not in text.splitlines():
            is_line_open = bool(text) and not text.endswith(b"\n")
            rules.write(b"\n" * is_line_open + rule + b"\n")


def check_writable(target: str | None) -> None:
    """Check early that a result can be written, so that a long run is not lost.

    Raises:
        OutputError: the directory is missing, or the file is not writable.
    """
    if target is None or target == STDOUT:
        return
    path = Path(target).absolute()
    if path.is_dir():
        raise OutputError(f"{target} cannot be written: it is a directory.")
    if not path.parent.is_dir():
        raise OutputError(f"{target} cannot be written: its directory does not exist.")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise OutputError(f"{target} cannot be written: you have no permission.")


def progress_stream(target: str | None) -> TextIO:
    """Return the stream for progress: standard error if standard output is used for the result."""
    return sys.stderr if target == STDOUT else sys.stdout
