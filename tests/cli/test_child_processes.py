import os
from pathlib import Path

import pytest

from p2pfl_torrent.cli import child_processes
from p2pfl_torrent.cli.child_processes import ChildProcess, ChildProcesses, ProcessFailedError


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The name of a module that executes its first argument as Python code."""
    code = "import json, os, signal, sys, time\nexec(sys.argv[1])\n"
    (tmp_path / "runs_code.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return "runs_code"


@pytest.fixture(params=["files", "pipes"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path | None:
    return tmp_path if request.param == "files" else None


def test_lines_are_read_once_they_are_complete(module: str, directory: Path | None) -> None:
    says = "print('hello', os.environ['COLOUR'], flush=True); print('next'); print('half', end='')"
    with ChildProcesses(directory, {"COLOUR": "blue"}) as group:
        process = group.start("a", module, says)
        assert [process.next_line(30), process.next_line(30)] == ["hello blue", "next"]
        with pytest.raises(ProcessFailedError, match=r"^a failed: it ended too early\.$"):
            process.next_line(30)
        assert process.check()


def test_a_process_answers_lines_with_json(module: str) -> None:
    answers = "print('{\"ready\": 1}')\nfor line in sys.stdin: print(json.dumps({line.strip(): 2}))"
    with ChildProcesses() as group:
        process = group.start(
            "a", module, f"sys.stdout.reconfigure(line_buffering=True)\n{answers}"
        )
        for line in ("skipped", "wanted"):
            process.send_line(line)
        assert process.wait_for("wanted") == {"wanted": 2}


def test_the_error_of_a_failed_process_is_its_last_line(module: str, directory: Path) -> None:
    with ChildProcesses(directory) as group:
        process = group.start("a", module, "sys.exit('noise\\np2pfl-torrent: The disk is full.')")
        with pytest.raises(ProcessFailedError, match=r"^a failed: The disk is full\.$") as caught:
            process.next_line(30)
        assert "noise" in str(caught.value.__cause__)  # tracebacks show everything
        with pytest.raises(ProcessFailedError, match="The disk is full"):
            process.check()


def test_a_silent_process_is_an_error(module: str, directory: Path | None) -> None:
    with ChildProcesses(directory) as group:
        with pytest.raises(ProcessFailedError, match="a failed: it printed nothing for 0 s"):
            group.start("a", module, "time.sleep(60)").next_line(0.01)


def test_the_error_of_a_killed_process_names_the_signal(module: str) -> None:
    with ChildProcesses() as group:
        process = group.start("a", module, "os.kill(os.getpid(), signal.SIGKILL)")
        with pytest.raises(ProcessFailedError, match=r"^a failed: it was killed by SIGKILL\.$"):
            process.next_line(30)


def test_a_missing_program_is_named(tmp_path: Path) -> None:
    with (tmp_path / "errors").open("w+b") as errors:
        with pytest.raises(ProcessFailedError, match=r"^a cannot be started: .*'no-such-program'"):
            ChildProcess("a", [], errors, program=["no-such-program"])


def test_all_processes_end_with_the_block(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_processes, "GRACE", 0.5)
    gentle = "print(os.getpid(), flush=True); time.sleep(60)"
    stubborn = f"signal.signal(signal.SIGTERM, signal.SIG_IGN); {gentle}"
    with pytest.raises(KeyboardInterrupt), ChildProcesses() as group:
        processes = [group.start("gentle", module, gentle)]
        processes.append(group.start("stubborn", module, stubborn))
        assert [int(process.next_line(30)) for process in processes] == [p.pid for p in processes]
        raise KeyboardInterrupt
    assert group.killed == ["stubborn"]
    for process in processes:
        with pytest.raises(ProcessLookupError):
            os.kill(process.pid, 0)


def test_a_process_can_outlive_its_starter(tmp_path: Path) -> None:
    with (tmp_path / "log").open("a+b") as log:
        log.write(b"an earlier line\n")
        log.flush()
        program = "import os, sys; print(os.getpid(), flush=True); sys.exit(sys.stdin.read() or 3)"
        process = ChildProcess("a", ["-c", program], log, output=log, outlives=True)
        assert int(process.next_line(30)) == process.pid
        assert process.wait(30)
        assert process.exit_code() == 3
        process.leave()
