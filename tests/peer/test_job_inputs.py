"""The inputs that tell two jobs with one command apart, and the outputs that do not."""

import importlib.util
import json
import logging
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import torch

from p2pfl_torrent.peer.node import job_inputs as inputs_module
from p2pfl_torrent.peer.node.job_inputs import changed_inputs, job_inputs, with_outputs
from p2pfl_torrent.store.temporary_state import Origin, TemporaryState
from p2pfl_torrent.system.file_use import FileUse, file_use


class Job:
    """Starts of one script in this process, each with the file record of a new process."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch

    def start(self, *arguments, before_import=False):
        """Run ``job.py`` up to its peer, and return the state directory of that peer."""
        self._monkeypatch.setattr(sys, "argv", ["job.py", *arguments])
        self._begin_record()
        spec = importlib.util.spec_from_file_location("job", Path("job.py").absolute())
        self.script = importlib.util.module_from_spec(spec)
        self._monkeypatch.setitem(sys.modules, "job", self.script)
        spec.loader.exec_module(self.script)
        if before_import:
            self._begin_record()
        state = TemporaryState.create()
        state.set_origin(Origin(1, "job.py", (), "", "", (), job_inputs(10)))
        state.follow_outputs()
        return state

    def _begin_record(self):
        inputs_module._source_in.cache_clear()
        vars(file_use).update(vars(FileUse()))

    def changes_since(self, earlier, *arguments, before_import=False, is_resuming=False):
        """Start the script again, and return the names of the inputs that differ."""
        again = self.start(*arguments, before_import=before_import)
        again.delete()
        names = changed_inputs(earlier.origin.inputs, again.origin.inputs, is_resuming=is_resuming)
        return [os.path.basename(name) for name in names]


@pytest.fixture
def job(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    # The tests' own modules name many files, and would take seconds to scan for each start.
    sources = lambda: iter([inputs_module._source_in(str(tmp_path / "job.py"))])  # noqa: E731
    monkeypatch.setattr(inputs_module, "_sources", sources)
    return Job(monkeypatch)


def write(files):
    for name, text in files.items():
        path = Path(name)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


READ = "import os, sys\nfrom pathlib import Path\n"


@pytest.mark.parametrize(
    ("name", "is_evidence"),
    [("FOLD", True), ("K", True), ("k", True), ("_FOLD", True), ("_", False), ("TERM", False)],
)
def test_a_variable_that_the_script_names_is_evidence(job, monkeypatch, name, is_evidence):
    write({"job.py": f"{READ}value = os.environ[{name!r}]"})
    monkeypatch.setenv(name, "1")
    earlier = job.start()
    earlier.release()
    monkeypatch.setenv(name, "2")

    assert job.changes_since(earlier) == [name] * is_evidence


@pytest.mark.parametrize("is_resuming", [False, True], ids=["from the start", "resuming"])
@pytest.mark.parametrize(
    ("code", "arguments", "changed", "before_import"),
    [
        ("Path(sys.argv[1]).read_text()", ["a.json"], "a.json", True),
        ("Path(sys.argv[1][9:]).read_text()", ["--config=a.json"], "a.json", True),
        ("Path('a.json').read_text()", [], "a.json", True),
        ("Path(os.environ['SETTINGS']).read_text()", [], "conf/b.toml", True),
        ("Path('conf/main.yaml').read_text()", [], "conf/b.toml", True),
        ("os.path.exists('local.yaml')", [], "local.yaml", True),
        ("Path('conf', f'{sys.argv[1]}.toml').read_text()", ["b"], "conf/b.toml", False),
        ("exec(Path(sys.argv[1]).read_text())", ["settings.py"], "settings.py", False),
        ("SHIFT = 0", [], "job.py", False),
    ],
    ids=[
        "an argument",
        "an option",
        "named in the script",
        "named by a variable",
        "included",
        "new",
        "a computed name",
        "Python",
        "the script",
    ],
)
def test_a_changed_file_is_evidence(
    job, monkeypatch, code, arguments, changed, before_import, is_resuming
):
    write({"job.py": READ + code, "a.json": "{}", "settings.py": ""})
    write({"conf/main.yaml": "base: !include b.toml", "conf/b.toml": "rate = 1"})
    monkeypatch.setenv("SETTINGS", "conf/b.toml")
    earlier = job.start(*arguments, before_import=before_import)
    earlier.release()
    assert job.changes_since(earlier, *arguments, before_import=before_import) == []

    with open(changed, "a") as file:  # as a log grows, but not by the program
        file.write("\nshift = 1")

    assert job.changes_since(
        earlier, *arguments, before_import=before_import, is_resuming=is_resuming
    ) == [os.path.basename(changed)]


@pytest.mark.parametrize("name", ["a.json", "job.py"])
def test_a_file_that_is_edited_for_the_next_job_while_this_one_loads_its_data(job, name):
    write({"a.json": "{}", "job.py": READ + "Path('a.json').read_text()"})
    job.start().delete()
    inputs_module._source_in.cache_clear()
    file_use.began = file_use.read[os.path.abspath("a.json")] = os.stat("job.py").st_mtime - 1
    os.utime(name)
    earlier = TemporaryState(Path())
    earlier.origin = Origin(1, "job.py", (), "", "", (), job_inputs(10))

    assert name in job.changes_since(earlier)


def append(path):
    with open(path, "a") as file:
        file.write("loss 0.5\n")


def replace(path):
    Path("draft").write_text(json.dumps({"step": 3}))
    os.replace("draft", path)


def replace_directory(path):
    shutil.rmtree(os.path.dirname(path))
    write({"draft/state.json": '{"step": 3}'})
    os.rename("draft", os.path.dirname(path))


@pytest.mark.parametrize("exists", [False, True], ids=["new", "of an earlier run"])
@pytest.mark.parametrize(
    "save",
    [
        append,
        replace,
        replace_directory,
    ],
    ids=["appended", "replaced", "in a new directory"],
)
def test_a_file_that_the_program_writes_is_no_evidence(job, save, exists):
    path = "out/state.json"
    write(
        {"job.py": f"{READ}if Path({path!r}).exists(): Path({path!r}).read_bytes()", "out/log": ""}
    )
    if exists:
        write({"out/state.json": '{"step": 1}'})
    earlier = job.start(path)
    save(path)
    earlier.release()
    stored = next(each for each in _others() if each.path == earlier.path)

    assert job.changes_since(stored, path) == []


def _others():
    new = TemporaryState.create()
    found = new.find_others()
    new.delete()
    return found


def test_a_binary_checkpoint_is_no_evidence_whoever_writes_it(job):
    write({"job.py": f"{READ}Path(sys.argv[1]).read_bytes()"})
    torch.save(torch.zeros(1), "last.pt")
    earlier = job.start("last.pt")
    earlier.release()
    torch.save(torch.ones(2), "last.pt")

    assert job.changes_since(earlier, "last.pt") == []


def test_a_log_that_was_opened_before_the_import_is_no_evidence(job):
    write({"job.py": "LOG = 'train.log'"})
    handler = logging.FileHandler("train.log")
    earlier = job.start()
    earlier.release()
    handler.emit(logging.makeLogRecord({"msg": "loss 0.5"}))
    handler.close()

    assert job.changes_since(earlier) == []


def test_a_file_that_another_site_writes_is_no_evidence(job):
    write({"job.py": "RESULTS = 'results.json'"})
    earlier = job.start()
    earlier.release()
    other = job.start()
    append("results.json")
    other.release()
    again = job.start()
    again.release()

    inputs = with_outputs(again.origin.inputs, [other.origin.inputs])

    assert changed_inputs(earlier.origin.inputs, again.origin.inputs, is_resuming=False)
    assert not changed_inputs(earlier.origin.inputs, inputs, is_resuming=False)


def test_writes_beside_a_file_do_not_make_it_an_output(job):
    write({"job.py": "SETTINGS = 'a.json'", "a.json": "{}", "out/a.json": "{}"})
    earlier = job.start()
    tempfile.TemporaryFile(dir=".").close()
    shutil.rmtree("out")  # which removes a.json relative to a descriptor
    earlier.release()
    write({"a.json": "[]"})

    assert job.changes_since(earlier) == ["a.json"]


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_a_pipe_that_the_script_names_is_not_opened(job):
    write({"job.py": "ORDERS = 'orders.txt'"})
    os.mkfifo("orders.txt")
    earlier = job.start("orders.txt")
    earlier.release()

    assert job.changes_since(earlier, "orders.txt") == []
