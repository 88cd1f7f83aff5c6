"""``python -m testnet``: help, exit codes and errors."""

import subprocess
import sys
from pathlib import Path

import pytest

from testnet import arguments
from testnet.entry import main

COMMANDS = Path(arguments.__file__).with_name("commands")


def commands() -> list[str]:
    return sorted(file.stem for file in COMMANDS.glob("*.py") if file.stem != "__init__")


def test_every_command_is_listed_with_an_example(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    listed = capsys.readouterr().out
    assert "examples:" in listed
    for command in commands():
        assert f"    {command} " in listed
        assert main([command, "--help"]) == 0
        assert f"example:\n  python -m testnet {command}" in capsys.readouterr().out


@pytest.mark.parametrize("argv", [[], ["plant"], ["image"], ["image", "build", "--bas"]])
def test_wrong_arguments_give_exit_code_2(
    argv: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(argv) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith("python -m testnet")
    assert line.endswith("--help` tells more.")


def test_an_error_is_one_sentence_and_exit_code_1(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["image", "context", "--wheelhouse", str(tmp_path)]) == 1
    told = capsys.readouterr().err
    assert told.startswith("testnet: There are no wheels in")
    assert len(told.splitlines()) == 1


def test_help_loads_nothing_heavy() -> None:
    source = (
        "import sys; from testnet.arguments import parse\n"
        "try: parse(['--help'])\n"
        "except SystemExit: pass\n"
        "heavy = {'torch', 'numpy', 'rich', 'libp2p', 'docker', 'yaml'} & set(sys.modules)\n"
        "sys.exit(str(heavy) if heavy else 0)"
    )
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
