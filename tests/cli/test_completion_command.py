"""Tab completion in bash, fish and zsh."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

# What bash does on Tab; it would need a terminal to do it itself.
BASH = """
eval "$(p2pfl-torrent completion bash)"
COMP_LINE="{line}" COMP_POINT={point} COMP_WORDBREAKS=' '
_python_argcomplete p2pfl-torrent
printf '%s\\n' "${{COMPREPLY[@]}}"
"""
FISH = 'p2pfl-torrent completion fish | source; complete --do-complete "{line}"'


def completions(shell: str, line: str, folder: Path) -> set[str]:
    """The words that a shell offers for the last word of a line."""
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    program = folder / "p2pfl-torrent"  # runs this source tree, not an installed version
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m p2pfl_torrent "$@"\n')
    program.chmod(0o755)
    script = BASH if shell == "bash" else FISH
    done = subprocess.run(
        [shell, "-c", script.format(line=line, point=len(line))],
        env={**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "HOME": str(folder)},
        capture_output=True,
        text=True,
        check=True,
    )
    return {offer.partition("\t")[0].strip() for offer in done.stdout.splitlines()} - {""}


@pytest.mark.parametrize("shell", ["bash", "fish"])
@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("p2pfl-torrent jo", {"join"}),
        ("p2pfl-torrent demo --to", {"--topology"}),
        ("p2pfl-torrent demo --topology m", {"mesh"}),
        ("p2pfl-torrent demo --recipe d", {"digits"}),
    ],
)
def test_a_shell_completes(shell: str, line: str, offered: set[str], tmp_path: Path) -> None:
    assert completions(shell, line, tmp_path) == offered


def test_zsh_has_its_own_script(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "p2pfl_torrent", "completion", "zsh"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.startswith("#compdef p2pfl-torrent")
