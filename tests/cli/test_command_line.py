import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl_torrent import __version__
from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.arguments import _parser

ROOT = Path(__file__).resolve().parent.parent.parent
BOOTSTRAP = [sys.executable, "-m", "p2pfl_torrent", "bootstrap"]
COMMANDS = ["demo", "bootstrap", "join"]


def test_help_names_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    out = capsys.readouterr().out
    [action] = _parser()._subparsers._group_actions
    for command in action.choices.values():
        assert out.count(command.description) == 1
    assert "get the results:\n  report " in out


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_an_example_and_json(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([command, "--help"]) == 0
    out = capsys.readouterr().out
    assert f"example:\n  p2pfl-torrent {command}" in out
    assert "--json FILE" in out


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"p2pfl-torrent {__version__}\n"


@pytest.mark.parametrize(
    ("arguments", "output"),
    [
        ([], "required: COMMAND"),
        (["dance"], "there is no command 'dance'"),
        (["demmo"], "there is no command 'demmo' (did you mean demo?)"),
        (["--versoin"], "there is no option --versoin (did you mean --version?)"),
        (["join", "--prat", "1/2"], "there is no option --prat (did you mean --part?)"),
        (["watch", "--plane=1"], "there is no option --plane (did you mean --plain?)"),
        (["demo", "4"], "unrecognized arguments: 4"),
        (["demo", "--peers", "1"], "argument --peers: 1 must be from 2 to 500"),
        (["demo", "--peers", "many"], "'many' is not a whole number"),
        (["demo", "--peers", "9" * 9999], "999... is not a whole number"),
        (["topology", "x.yaml", "--peers", "10000"], "--peers: 10000 must be from 1 to 1024"),
        (["demo", "--rounds", "0"], "argument --rounds: 0 must be from 1"),
        (["demo", "--topology", "mash"], "--topology: there is no 'mash' (did you mean mesh?)"),
        (["demo", "--recipe", "digit"], "--recipe: there is no 'digit' (did you mean digits?)"),
        (["demo", "--timeout", "nan"], "seconds must be above 0"),
        (["join"], "required: CONFIG"),
        (["join", "x.yaml", "--part", "3"], "'3' is not of the form K/N"),
        (["join", "x.yaml", "--part", "3/2"], "there is no part 3 of 2"),
        (["join", "x.yaml", "--part", "0/2"], "there is no part 0 of 2"),
    ],
)
def test_wrong_arguments_exit_with_2(
    arguments: list[str], output: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith("p2pfl-torrent")
    assert output in line
    assert line.endswith("--help` tells more.")


def test_keys_is_an_alias_of_id(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state = str(tmp_path / "state")
    assert main(["keys", state]) == main(["id", state]) == 0
    made, shown = capsys.readouterr().out.splitlines()
    assert made == shown


def failure(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> str:
    """Run a command that fails, and return its one line on stderr."""
    assert main(arguments) == 1
    output = capsys.readouterr()
    assert output.out == ""
    [line] = output.err.splitlines()
    assert line.startswith("p2pfl-torrent: ")
    return line.removeprefix("p2pfl-torrent: ")


def test_an_error_is_one_sentence_on_stderr(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = tmp_path / "none.yaml"
    assert failure(["join", str(missing)], capsys) == (
        f"{missing} does not exist: give the path of a YAML file, or let `p2pfl-torrent init` "
        "write one."
    )


def test_debug_shows_the_traceback(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["join", str(tmp_path / "none.yaml"), "--debug"]) == 1
    assert "Traceback" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "output"),
    [
        (["--topology", "custom"], "--topology custom needs --graph FILE"),
        (
            ["--topology", "ring", "--graph", "x.yaml"],
            "--graph cannot be combined with --topology ring",
        ),
        (["--topology", "ring", "--connections", "3"], "--connections is only for a mesh"),
        (["--graph", "none.yaml"], "none.yaml does not exist: give the path"),
        (["--partition", "even"], "Unknown partition 'even': write one of iid"),
        (["--json", "nowhere/x.json"], "nowhere/x.json cannot be written"),
    ],
)
def test_a_demo_with_wrong_arguments_starts_no_process(
    arguments: list[str],
    output: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    assert failure(["demo", *arguments], capsys).startswith(output)


def test_join_needs_a_part_of_the_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text("federate: {client_num: 3}")
    assert failure(["join", str(file)], capsys) == (
        "Choose the part of the data that this peer trains on: --part K/3 with K from 1 to 3, or "
        "task.part in the configuration."
    )
    file.write_text("task: {part: 4, parts: 3}")
    assert failure(["join", str(file)], capsys) == (
        "task.part is 4, but the data is split into 3 parts."
    )


def test_help_imports_nothing_slow() -> None:
    code = (
        "import sys\n"
        "from p2pfl_torrent.cli import main\n"
        "assert main(['demo', '--help']) == 0\n"
        "heavy = {'torch', 'libp2p', 'numpy', 'trio', 'sklearn', 'rich'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, stdout=subprocess.DEVNULL)


@pytest.mark.thorough
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_bootstrap_node_prints_its_address_and_ends_on_a_signal(
    number: int, tmp_path: Path
) -> None:
    errors = tmp_path / "errors"
    with errors.open("wb") as stderr:
        process = subprocess.Popen(
            [*BOOTSTRAP, "--state", str(tmp_path / "state"), "--json", str(tmp_path / "b.json")],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=stderr,
        )
        try:
            assert process.stdout is not None
            address = process.stdout.readline().decode().rstrip("\n")
            process.send_signal(number)
            rest, _ = process.communicate(timeout=30)
        finally:
            process.kill()
            process.wait()
    assert process.returncode == 130
    assert (rest, errors.read_text()) == (b"", "")
    assert address.startswith("/ip4/127.0.0.1/tcp/")
    assert "/p2p/12D3KooW" in address
    assert json.loads((tmp_path / "b.json").read_text())["addrs"] == [address]
    assert (tmp_path / "state" / "identity.key").stat().st_mode & 0o777 == 0o600


@pytest.mark.thorough
def test_a_bootstrap_node_in_the_background_of_a_script_ends_on_sigterm() -> None:
    # Such a shell starts it with SIGINT ignored, and SIGTERM is passed on as SIGINT.
    ignore = "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_IGN); "
    ignore += "os.execv(sys.executable, [sys.executable, '-m', 'p2pfl_torrent', 'bootstrap'])"
    process = subprocess.Popen([sys.executable, "-c", ignore], cwd=ROOT, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline()
        process.terminate()
        process.communicate(timeout=30)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 130


@pytest.mark.thorough
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_during_the_interpreters_shutdown_is_ignored(number: int) -> None:
    code = (
        "import atexit, sys; from p2pfl_torrent.cli import main\n"
        "atexit.register(lambda: (print(flush=True), sys.stdin.readline()))\n"
        "sys.argv[1:] = ['join', 'none.yaml']; sys.exit(main())"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", code],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    with process:
        assert process.stdout is not None
        assert (
            process.stdout.readline() == "\n"
        )  # the command has failed, and the interpreter exits
        process.send_signal(number)
        _, errors = process.communicate("\n", timeout=30)
    assert process.returncode == 1
    assert len(errors.splitlines()) == 1


def test_control_characters_in_an_error_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    output = failure(["join", "\x1b[2J\u202e\n.yaml"], capsys)
    assert output.startswith("\\x1b[2J\\u202e .yaml does not exist")


def test_an_invalid_address_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert "nonsense" in failure(["bootstrap", "--listen", "nonsense"], capsys)
    assert "/dns4/meet.example.org" in failure(["bootstrap", "--announce", "meet.org"], capsys)


@pytest.mark.first_level
@pytest.mark.slow
def test_paths_are_printed_even_if_the_encoding_lacks_their_characters(tmp_path: Path) -> None:
    folder = tmp_path / "Süd 病院"
    folder.mkdir()
    (folder / "swarm.yaml").write_text("swarm: {name: Süd 😀}\n", encoding="utf-8")
    command = [sys.executable, "-m", "p2pfl_torrent"]
    ascii_only = {**os.environ, "PYTHONIOENCODING": "ascii", "PYTHONUTF8": "0"}

    def run(*words: str) -> str:
        done = subprocess.run(
            [*command, *words], cwd=folder, env=ascii_only, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.decode("ascii")

    written = run("init", "Süd.yaml", "--yes")
    assert written.startswith(r"Wrote S\xfcd.yaml.")
    findings = json.loads(run("doctor", "swarm.yaml", "--json", "-"))["findings"]
    assert findings
    output = run("demo", "--peers", "2", "--rounds", "1", "--run-dir", "läuft")
    assert rf"Logs are in {tmp_path}/S\xfcd \u75c5\u9662/l\xe4uft" in output


IN_ASCII_LOCALE = """
import sys, torch, trio
from p2pfl_torrent import AsyncPeer, PeerConfig
from p2pfl_torrent.cli import main

async def fail(config):
    async with AsyncPeer(config, torch.nn.Linear(2, 2)):
        raise OSError(f"{config.storage.state_dir} is in use")

assert main(["init", sys.argv[1], "--name", sys.argv[2], "--sites", "2", "--yes"]) == 0
assert main(["doctor", "site.yaml", "--json", "doctor.json"]) == 0
config = PeerConfig.load("site.yaml")
try:
    trio.run(fail, config)
except OSError:
    assert main(["watch", config.storage.run_dir, "--plain"]) == 0
"""


@pytest.mark.first_level
@pytest.mark.slow
def test_names_and_paths_mean_the_same_in_an_ascii_locale(tmp_path: Path) -> None:
    folder = tmp_path / "Zürich 🧪"
    folder.mkdir()
    site = "{bittorrent: {enable: false}, storage: {state_dir: zustand ä, run_dir: läuft}}"
    (folder / "site.yaml").write_text(site, encoding="utf-8")
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-c", IN_ASCII_LOCALE, "schwärm.yaml", "Süd"]
    done = subprocess.run(command, cwd=folder, env={**os.environ, **locale}, capture_output=True)
    assert done.returncode == 0, done.stderr
    assert rb"Wrote schw\xe4rm.yaml" in done.stdout
    assert "name: Süd\n" in (folder / "schwärm.yaml").read_text(encoding="utf-8")
    assert (folder / "zustand ä" / "identity.key").exists()
    assert "zustand ä" in (folder / "doctor.json").read_text(encoding="utf-8")
    assert "zustand ä is in use" in (folder / "läuft/events.jsonl").read_text(encoding="utf-8")
