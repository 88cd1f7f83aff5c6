"""A copy of a program leaves the files that Python would leave, also if it is a fork."""

import gzip
import subprocess
import sys
import zipfile

import pytest

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="has no forks")

COPY = "p2pfl_torrent.cli.program_copy"
AS_FORK = f"""\
import gc, sys
from testnet.processes.fork_exit import ForkExit
ending = ForkExit()
sys.shared = type("Shared", (), dict(__del__=lambda _: print("the server's object")))()
gc.freeze()
ending.run("{COPY}", sys.argv[1:])
"""
LEAVES_ALL_OPEN = """\
import ctypes, gzip, json, logging.handlers, signal, sys, tempfile, zipfile
import helper

class Results:
    def __init__(self):
        self.file = open("finalized", "w")
        self.cycle = self

    def __del__(self):
        self.file.write(TEXT)

def batches():
    try:
        yield
    finally:
        open("generated", "w").write(TEXT)

results = Results()
stream = batches()
next(stream)
TEXT = "row"
signal.signal(signal.SIGUSR1, lambda *_: None)  # which keeps these variables alive
plain = open("plain", "w")
json.kept_by_a_library = gzip.open("compressed", "wt")
sys.stdout = open("printed", "w")
for file in (plain, json.kept_by_a_library, sys.stdout):
    file.write(TEXT)
helper.archive = zipfile.ZipFile("archive", "w")
helper.archive.writestr("member", TEXT)
logging.root.addHandler(logging.handlers.MemoryHandler(9, target=logging.FileHandler("logged")))
logging.warning(TEXT)
temporary = tempfile.NamedTemporaryFile(dir=".", prefix="temporary")
ctypes.CDLL(None).puts(b"from C")
"""
ENDINGS = pytest.mark.parametrize(("ending", "code"), [("", 0), ("sys.exit()", 0), ("1 / 0", 1)])


def run(folder, program, *options):
    (folder / "mine.py").write_text(program)
    command = [sys.executable, *options, "mine.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@ENDINGS
def test_a_fork_finishes_what_its_program_has_left_open(ending, code, tmp_path):
    (tmp_path / "helper.py").touch()
    done = run(tmp_path, LEAVES_ALL_OPEN + ending, "-c", AS_FORK)
    assert (done.returncode, done.stdout) == (code, "from C\n")
    assert done.stderr.endswith("by zero\n") if code else not done.stderr
    for name in ("plain", "finalized", "generated", "printed", "logged"):
        assert (tmp_path / name).read_text().strip() == "row", name
    assert gzip.decompress((tmp_path / "compressed").read_bytes()) == b"row"
    with zipfile.ZipFile(tmp_path / "archive") as archive:
        assert archive.read("member") == b"row"
    assert not list(tmp_path.glob("temporary*"))


@ENDINGS
def test_a_copy_that_is_no_fork_keeps_a_file_that_it_has_opened_last(ending, code, tmp_path):
    program = "import sys\ndef train(): pass\nfile = open('plain', 'w')\nfile.write('row')\n"
    assert run(tmp_path, program + ending, "-m", COPY).returncode == code
    assert (tmp_path / "plain").read_text() == "row"


@pytest.mark.parametrize("options", [("-m", COPY), ("-c", AS_FORK)], ids=["process", "fork"])
def test_the_program_is_still_the_main_module_at_exit(options, tmp_path):
    program = "import atexit, pickle\nclass Model: pass\natexit.register(pickle.dumps, Model())\n"
    done = run(tmp_path, program, *options)
    assert (done.returncode, done.stderr) == (0, "")
