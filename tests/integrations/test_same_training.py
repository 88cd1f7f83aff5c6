"""Within a round, a program trains with `attach` or a callback exactly as it does alone."""

import functools
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import p2pfl_torrent
from p2pfl_torrent import PeerConfig, attach, join
from p2pfl_torrent.learning import program_watch
from p2pfl_torrent.peer.model.program_sensor import ProgramSensor
from tests.integrations.test_site import QUIET
from tests.learning.test_input_checksum import saves_our_code
from tests.peer.swarms import TEST_TIMEOUT
from tests.torchscript import scripted

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # of torch and the trainers

STEPS = 4
DATA = torch.arange(STEPS * 8.0).reshape(-1, 4).sin()
KEYS = {"federate.client_num": 2, "federate.total_round_num": 1}
KINDS = ["plain", "teacher", "part", "whole", "in place", "scripted"]


@pytest.fixture(autouse=True)
def _lasting_hook():
    """A process's first peer adds this hook of optimizers for good, so all counts include it."""
    program_watch._install_hook()


def hooks(*owners):
    """Return the number of torch's global hooks, and of those of some modules and optimizers."""
    everywhere = (nn.modules.module, sys.modules["torch.optim.optimizer"], *owners)
    tables = (value for each in everywhere for name, value in vars(each).items() if "hooks" in name)
    count = sum(len(table) for table in tables if isinstance(table, dict))
    count += torch._C._dynamo.eval_frame.set_guard_complete_hook(None) is not None
    return count + len(torch._dynamo.callback_handler.start_callbacks)


def network():
    return nn.Sequential(nn.Sequential(nn.Linear(4, 4), nn.Dropout()), nn.Linear(4, 1))


class Student(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = network()

    def forward(self, x):
        return {"loss": self.network(x).square().mean()}


class Program:
    """A seeded model of some kind, and a record of all that a peer must leave as it is."""

    def __init__(self, kind):
        torch.compiler.reset()
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(1)
        self.compilations = self.compiled_calls = 0
        self.record = []
        self.optimizer = None
        self.model = Student()
        self.teacher = network().requires_grad_(False)
        self.is_wrapped = kind not in ("plain", "teacher")  # torch cannot save these as a whole
        self.plain = self.model.network[1]
        compiled = functools.partial(torch.compile, backend=self._compile)
        if kind == "teacher":
            self.teacher = compiled(self.teacher)
        elif kind == "part":
            self.model.network[0] = compiled(self.model.network[0])
        elif kind == "whole":
            self.model = compiled(self.model)
        elif kind == "in place":
            self.model.compile(backend=self._compile)
        elif kind == "scripted":
            self.model = scripted(self.model)

    def _compile(self, graph, inputs):
        def run(*values):
            self.compiled_calls += 1
            return graph.forward(*values)

        self.compilations += 1
        return run

    def hooks(self):
        return hooks(self.optimizer, *self.model.modules())

    def make_optimizer(self):
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        return self.optimizer

    def loss(self, x):
        handlers = map(signal.getsignal, sorted(signal.valid_signals()))
        self.record.append(
            {
                "weights": [each.tolist() for each in self.model.parameters()],
                "random": (torch.rand(1).item(), random.random(), np.random.get_state()[2]),
                "compiled": (self.compilations, self.compiled_calls),
                "handlers": [getattr(each, "__module__", each) for each in handlers],
                "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, []),
                "hooks": self.hooks(),
                "saves us": saves_our_code(self.plain if self.is_wrapped else self.model),
            }
        )
        return self.model(x + self.teacher(x))["loss"]


@contextmanager
def second_site(model, uses_join, rounds=1):
    """Yield the options of a first site, whose swarm a site with this model joins."""

    def run(address):
        keys = {**KEYS, "network.bootstrap": [address], "federate.total_round_num": rounds}
        config = keys if uses_join else PeerConfig.from_mapping(keys)  # whose defaults differ
        with join(model, config=config, **QUIET) as peer:
            for _ in peer.rounds():
                next(model.parameters()).data += 1
                peer.exchange(num_samples=1)

    with ThreadPoolExecutor(1) as pool:
        runs = []
        yield {"on_address": lambda address: runs.append(pool.submit(run, address))}
        runs[0].result(TEST_TIMEOUT)


def loop(program, options):
    optimizer = program.make_optimizer()
    if options:
        site = attach(program.model, num_samples=1, total_steps=STEPS, config=KEYS, **options)
    for batch in DataLoader(DATA, batch_size=2, shuffle=True):
        optimizer.zero_grad()
        loss = program.loss(batch)
        loss.backward()
        optimizer.step()
        if options:
            site.step(loss)


def lightning(program, options):
    package = pytest.importorskip("lightning.pytorch")
    from p2pfl_torrent.integrations.lightning import LightningCallback

    class Module(package.LightningModule):
        def training_step(self, batch):
            return program.loss(batch)

        def configure_optimizers(self):
            return program.make_optimizer()

    module = Module()
    module.add_module("0", program.model)
    callbacks = [LightningCallback(PeerConfig.from_mapping(KEYS), **options)] if options else []
    trainer = package.Trainer(accelerator="cpu", max_epochs=1, callbacks=callbacks, logger=False)
    trainer.fit(module, DataLoader(DATA, batch_size=2, shuffle=True))


def huggingface(program, options):
    package = pytest.importorskip("transformers")
    from p2pfl_torrent.integrations.huggingface import HuggingFaceCallback

    class Trainer(package.Trainer):
        def compute_loss(self, model, inputs, **_):
            return program.loss(inputs["x"])

    arguments = package.TrainingArguments(
        "output", num_train_epochs=1, per_device_train_batch_size=2, use_cpu=True, report_to=[],
        save_strategy="no", remove_unused_columns=False,
    )  # fmt: skip
    callbacks = [HuggingFaceCallback(PeerConfig.from_mapping(KEYS), **options)] if options else []
    Trainer(
        nn.Sequential(program.model),
        arguments,
        train_dataset=[{"x": row} for row in DATA],
        optimizers=(program.make_optimizer(), None),
        callbacks=callbacks,
    ).train()


@pytest.mark.first_level
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("train", [loop, lightning, huggingface])
def test_a_round_trains_as_the_program_does_alone(train, kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    alone = Program(kind)
    train(alone, {})
    hooks_left = alone.hooks()

    other = Program(kind).model
    federated = Program(kind)
    with second_site(other if train is loop else nn.Sequential(other), train is loop) as options:
        train(federated, options)

    assert len(alone.record) == STEPS
    assert federated.record == alone.record
    assert federated.hooks() == hooks_left


@pytest.mark.first_level
@pytest.mark.parametrize("kind", KINDS)
def test_watching_where_a_loop_validates_compiles_nothing_more(kind):
    alone = Program(kind)
    loop(alone, {})
    hooks_left = alone.hooks()

    other = Program(kind).model
    federated = Program(kind)
    with second_site(other, True, rounds=2) as options:
        loop(federated, options | {"rounds": 2})

    for key in ("random", "compiled", "saves us"):
        assert [each[key] for each in federated.record] == [each[key] for each in alone.record]
    assert federated.hooks() == hooks_left


@pytest.mark.first_level
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("first_watched", [0, 1])
def test_the_search_for_signs_of_work_changes_nothing(kind, first_watched):
    def run(watched):
        program = Program(kind)
        before = hooks()
        sensor = ProgramSensor()
        losses = []
        for step in range(STEPS):
            for part in (program.teacher, lambda x: program.model(x)["loss"]):
                assert step not in watched or not sensor.has_noticed_work()
                losses.append(part(DATA).tolist())
                assert step not in watched or sensor.has_noticed_work()
                assert hooks() == before
        return losses, program.compilations, program.compiled_calls

    assert run(range(first_watched, STEPS - 1)) == run(())


def test_compiled_code_calls_no_python_of_ours_in_which_a_signal_could_abort_it():
    step = torch.compile(lambda x: x + 1, backend="eager")
    step(DATA)
    sensor = ProgramSensor()
    sensor.has_noticed_work()
    files = set()

    def record(frame, event, argument):
        files.add(frame.f_code.co_filename)

    sys.setprofile(record)
    try:
        step(DATA)
    finally:
        sys.setprofile(None)
        sensor.stop()
    package = Path(p2pfl_torrent.__file__).parent
    assert [file for file in files if Path(file).is_relative_to(package)] == []
