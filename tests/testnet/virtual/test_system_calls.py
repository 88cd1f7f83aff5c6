"""The clocks, randomness and file locks that a program and its libraries get on virtual time."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from testnet.entry import main
from testnet.virtual.node.callers import Caller, Callers
from tests.testnet.virtual.test_virtual_fleets import summary_of, written

PROGRAM = """\
import fcntl, json, os, pickle, random, secrets, sys, threading, time
import filelock, nacl.utils, numpy, torch, p2pfl_torrent
import storage

def seconds(function, clock=time.time):
    began = clock()
    function()
    return clock() - began

def with_filelock(work):
    with filelock.FileLock(sys.argv[1] + ".filelock"):
        work()

def with_fcntl(lock):
    with open(f"{sys.argv[1]}.{lock.__name__}", "w") as file:
        lock(file, fcntl.LOCK_EX)
        time.sleep(1)

def outsider():
    lock = filelock.FileLock(f"{os.getpid()}.lock", thread_local=False)
    thread = threading.Thread(target=lock.acquire)
    thread.start()
    thread.join()
    threading.Timer(0.1, lock.release).start()
    with filelock.FileLock(lock.lock_file):
        pass

def together(function, *arguments):
    time.sleep(3 - time.time() % 3)
    return seconds(lambda: function(*arguments))

class Outer(torch.optim.Optimizer):
    def step(self):
        inner.step()

class Timer:
    clock = time.perf_counter_ns

model = torch.nn.Linear(2, 2)
inner = torch.optim.SGD(model.parameters(), lr=0.1)
for function in (time.time, time.sleep, os.urandom, fcntl.flock):
    assert pickle.loads(pickle.dumps(function)) is function
repeated = {
    "instants": [seconds(int, clock) for clock in (time.time, time.monotonic, Timer().clock)],
    "free": [
        together(with_filelock, lambda: sum(range(10**6))),
        seconds(outsider),
        seconds(lambda: [storage.date() for _ in range(20_000)]),
    ],
    "locks": [
        together(with_filelock, lambda: time.sleep(1)),
        together(with_fcntl, fcntl.flock),
        together(with_fcntl, fcntl.lockf),
    ],
    "step": seconds(Outer(model.parameters(), {}).step),
    "numbers": [numpy.random.default_rng().random(), random.Random().random(), torch.seed()],
}
real = [secrets.token_hex(), os.urandom(16).hex(), nacl.utils.random().hex(), storage.date()]
with p2pfl_torrent.join(model) as peer:
    for _ in peer.rounds():
        model.bias.data += 1
        peer.exchange(num_samples=1)
repeated["noisy model"] = model.bias.tolist()
files = open("repeated", "w"), open("real", "w")
json.dump(repeated, files[0])
json.dump(real, files[1])
"""


@pytest.mark.slow
@pytest.mark.first_level
def test_times_locks_and_generators_repeat_but_secrets_do_not(tmp_path):
    Path("mine.py").write_text(PROGRAM)
    Path("storage.py").write_text("import time\ndef date(): return time.time()\n")
    keys = ["real_clock=storage", "privacy.noise_multiplier=1", "privacy.clip_norm=1"]
    options = [*(f"--set={key}" for key in keys), "--", str(tmp_path / "shared")]
    for name in "ab":
        assert main(["up", "two.toml", "mine.py", "--name", name, *options]) == 0
    assert summary_of("a")["simulation"]["trace"] == summary_of("b")["simulation"]["trace"]
    assert written("a", "work/repeated") == written("b", "work/repeated")
    fast, slow = map(json.loads, written("a", "work/repeated"))
    assert min(fast["instants"]) > 0
    assert max(fast["free"] + slow["free"]) < 1e-4
    for durations in zip(fast["locks"], slow["locks"], strict=True):
        assert sorted(durations) == pytest.approx([1, 2], abs=0.11)
    assert [fast["step"], slow["step"]] == pytest.approx([0.1 / 2, 0.1 / 0.5], abs=1e-4)
    assert not set(fast["numbers"]) & set(slow["numbers"])
    first, second = (json.loads(written(name, "work/real")[0]) for name in "ab")
    assert not set(first) & set(second)


@pytest.mark.parametrize(
    ("module", "kind"),
    [
        ("grpc._channel", Caller.OUTSIDE),
        ("lab.storage.files", Caller.OUTSIDE),
        ("lab.storage_costs", Caller.PROGRAM),
        ("lightning.pytorch.callbacks.timer", Caller.PROGRAM),
        ("libp2p.pubsub", Caller.PEER),
    ],
)
def test_a_module_has_the_clock_of_its_package(module, kind):
    assert Callers(["lab.storage"])[module] is kind


@pytest.mark.parametrize(
    ("name", "file", "kind"),
    [
        ("datasets", "project/datasets.py", Caller.PROGRAM),
        ("datasets.coco", "project/datasets/coco.py", Caller.PROGRAM),
        ("datasets", "project/.venv/lib/site-packages/datasets/__init__.py", Caller.OUTSIDE),
        ("zarr", "project/zarr/__init__.py", Caller.OUTSIDE),  # by pip install --target
        ("storage", "project/storage.py", Caller.OUTSIDE),  # by real_clock
    ],
)
def test_a_users_file_is_not_taken_for_a_library(name, file, kind, tmp_path, monkeypatch):
    record = tmp_path / "project/zarr-3.0.dist-info/RECORD"
    record.parent.mkdir(parents=True)
    record.write_text("zarr/__init__.py,sha256=0,1\n")
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(__file__=str(tmp_path / file)))
    assert Callers(["storage"])[name] is kind


@pytest.mark.parametrize(
    ("value", "sentence"),
    [("scikit-learn", "names by which modules are imported"), ("[lab, trio]", "the peer needs")],
)
def test_wrong_names_for_the_real_clock_are_refused(value, sentence, capsys):
    assert main(["plan", "two.toml", f"--set=real_clock={value}"]) == 1
    assert sentence in capsys.readouterr().err
