"""However a program with `attach` starts or ends, its user and the other sites learn the cause."""

import sys

import pytest

from p2pfl_torrent import UpdateError
from p2pfl_torrent.peer.outputs import error_output
from tests.forked import Program

PROGRAM = """\
import atexit, os, signal, sys, threading, torch, p2pfl_torrent
atexit.register(lambda: print(membership.farewell.name))
site = p2pfl_torrent.attach(torch.nn.Linear(2, 2), num_samples=1, bittorrent__enable=False)
membership = site.peer._runner.member.life.membership
def refuse(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")
"""
WARNING = "The loop has ended"


def run(folder, text):
    (folder / "mine.py").write_text(text)
    with Program("p2pfl_torrent.cli.program_copy", "mine.py", cwd=folder) as program:
        return program.communicate()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ending", "farewell", "message"),
    [
        ("", "ENDED", WARNING),
        ("site.close(); sys.exit()", "ENDED", WARNING),
        ("threading.Thread.start = refuse", "ENDED", WARNING),  # as while Python finalises
        ("signal.raise_signal(signal.SIGTERM)", "STOPPED", ""),
        ("raise KeyboardInterrupt", "STOPPED", "KeyboardInterrupt"),
        ("sys.exit('no data')", "STOPPED", "no data"),
        ("1 / 0", "ERROR", "ZeroDivisionError"),
        ("try: 1 / 0\nfinally: site.close()", "ERROR", "ZeroDivisionError"),
    ],
)
def test_a_site_leaves_with_the_true_reason(tmp_path, ending, farewell, message):
    out, errors = run(tmp_path, PROGRAM + ending)
    assert out.split()[-1] == farewell
    assert message in ["", *(line for line in errors.splitlines() if line[:1].strip())][-1]
    assert (WARNING in errors) == (message == WARNING or "close" in ending)


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("", 1),
        ("site.step(); sys.exit()", 1),
        ("with site: site.step()", 1),
        ("sys.exit(3)", 3),
        ("site.step(); site.close()", 0),
        ("while not site.is_finished: site.step()", 0),
        ("sys.modules['ipykernel'] = sys", 0),
    ],
)
@pytest.mark.thorough
def test_a_loop_that_ends_early_fails_unless_it_is_closed(tmp_path, ending, code):
    (tmp_path / "mine.py").write_text(
        f"{PROGRAM}log = open('log', 'w'); log.write('kept')\n{ending}"
    )
    with Program("p2pfl_torrent.cli.program_copy", "mine.py", cwd=tmp_path) as program:
        out, _ = program.communicate()
        assert program.wait() == code
    assert out.split()[-1].isupper()  # an earlier exit handler has run
    assert code != 1 or (tmp_path / "log").read_text() == "kept"


def test_the_last_line_repeats_a_warning_that_the_program_hides(tmp_path):
    ending = "import warnings; warnings.simplefilter('ignore')\n"
    errors = run(tmp_path, PROGRAM + ending + "site.close(); print('saved', file=sys.stderr)")[1]
    assert errors.splitlines()[-1].startswith(f"p2pfl-torrent: {WARNING}")


@pytest.mark.thorough
def test_a_forked_child_exits_without_its_parents_peer(tmp_path):
    ending = "if not os.fork(): signal.alarm(10); sys.exit()\nprint('status', os.wait()[1])"
    assert "status 0" in run(tmp_path, PROGRAM + ending)[0]


def test_a_worker_that_imports_the_program_names_the_missing_guard(tmp_path):
    (tmp_path / "unguarded.py").write_text(PROGRAM.replace("atexit.register", ""))
    as_a_worker = """\
import multiprocessing.spawn, os, pickle
reader, writer = os.pipe()
os.write(writer, pickle.dumps({"init_main_from_path": "unguarded.py"}))
os.close(writer)
multiprocessing.spawn._main(reader, None)
"""
    assert 'if __name__ == "__main__":' in run(tmp_path, as_a_worker)[1]


def test_the_last_line_has_an_error_and_says_that_the_others_wait(monkeypatch, capsys):
    handlers = []
    monkeypatch.setattr(error_output.atexit, "register", handlers.append)
    monkeypatch.setattr(sys, "last_value", OSError("no data\nin this folder"), raising=False)
    monkeypatch.setattr(sys, "last_traceback", None, raising=False)
    error_output.repeat_at_exit([WARNING])
    error_output.note_farewell("The others wait.")
    handlers[0]()
    assert capsys.readouterr().err == "p2pfl-torrent: OSError: no data. The others wait.\n"


def test_the_last_line_does_not_repeat_an_error_that_was_printed_as_a_line(monkeypatch, capsys):
    handlers = []
    error = UpdateError("The loss is a list.")
    monkeypatch.setattr(error_output.atexit, "register", handlers.append)
    monkeypatch.setattr(sys, "last_value", error, raising=False)
    monkeypatch.setattr(sys, "last_traceback", None, raising=False)
    error_output.repeat_at_exit([WARNING])
    error_output._BriefErrors(sys.__excepthook__)(UpdateError, error, None)
    error_output.note_farewell("The others wait.")
    handlers[0]()
    assert capsys.readouterr().err.splitlines() == [
        "p2pfl-torrent: The loss is a list.",
        "p2pfl-torrent: The UpdateError above has ended the program. The others wait.",
    ]
