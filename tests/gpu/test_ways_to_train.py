"""Ordinary ways to train on a GPU, each at two sites that send exact values.

Both sites must end with one model, each round's result must be the mean of what the sites have
trained, its loss must be that of the steps, and nothing may warn.
"""

import os
import warnings
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from p2pfl_torrent import P2PFLWarning, attach
from tests.gpu.processes import (
    at_sites,
    gpu,
    is_pretended,
    needs_the_device,
    require_cuda,
    site_number,
    swarm_arguments,
)

pytestmark = [needs_the_device, pytest.mark.slow]

ROUNDS = 4
STEPS = 6  # in a round
BATCH = 32


class Plain:
    """A training loop's parts, of which each other way changes a few."""

    needs_cuda = False
    has_overlap = False
    moves_parameters = False
    width = 64

    def __init__(self, folder):
        self.folder = folder
        self.device = self.choose_device()
        torch.manual_seed(0)
        self.model = self.make_model().to(self.device, memory_format=torch.channels_last)
        self.optimizer = self.make_optimizer()
        torch.manual_seed(1 + site_number())
        self.images = torch.randn(STEPS * BATCH, 3, 16, 16) + site_number()
        self.labels = self.images[:, 0, 0, :10].argmax(1)
        self._batches = [
            (x.to(self.device), y.to(self.device))
            for x, y in zip(self.images.split(BATCH), self.labels.split(BATCH), strict=True)
        ]

    def choose_device(self):
        return gpu()

    def make_model(self):
        if is_pretended():  # which has no convolutions
            first = [nn.Flatten(), nn.Linear(768, 16), nn.BatchNorm1d(16), nn.Linear(16, 3136)]
        else:
            first = [nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten()]
        head = [nn.Linear(3136, self.width), nn.ReLU(), nn.Linear(self.width, 10)]
        return nn.Sequential(*first, *head)

    def make_optimizer(self, **options):
        return torch.optim.AdamW(self.model.parameters(), 1e-3, **options)

    def batches(self):
        return self._batches

    def loss(self, x, y):
        return cross_entropy(self.model(x), y)

    def update(self, loss):
        loss.backward()
        self.optimizer.step()

    def step(self, x, y):
        self.optimizer.zero_grad()
        loss = self.loss(x, y)
        self.update(loss)
        return loss

    def around_loop(self):
        return nullcontext()

    def before_attach(self):
        pass

    def after_attach(self):
        pass

    def after_round(self):
        pass

    def check(self):
        pass


class Scaler(Plain):
    """Its first step overflows, and the fused optimizer skips it."""

    def __init__(self, folder):
        super().__init__(folder)
        self.scaler = torch.amp.GradScaler(self.device.type, init_scale=1024)
        self._factors = iter([torch.inf])

    def make_optimizer(self):
        return super().make_optimizer(fused=True)

    def loss(self, x, y):
        with torch.autocast(self.device.type, torch.float16, enabled=not is_pretended()):
            return super().loss(x, y)

    def update(self, loss):
        self.scaler.scale(loss * next(self._factors, 1)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def check(self):
        assert self.scaler.get_scale() < 1024


class Compiled(Plain):
    """Nothing may be compiled again after the second round."""

    def __init__(self, folder):
        super().__init__(folder)
        self.graphs = []
        self.compile(partial(torch.compile, backend="eager" if is_pretended() else "inductor"))

    def compile(self, compiled):
        self.loss = compiled(self.loss)

    def after_round(self):
        self.graphs.append(torch._dynamo.utils.counters["stats"]["unique_graphs"])

    def check(self):
        assert 0 < self.graphs[1] == self.graphs[-1]


class FullGraph(Compiled):
    def compile(self, compiled):
        self.loss = compiled(self.loss, fullgraph=True)


class ReducedOverhead(Compiled):
    needs_cuda = True

    def compile(self, compiled):
        self.loss = compiled(self.loss, mode="reduce-overhead")

    def check(self):
        super().check()
        assert not torch._dynamo.utils.counters["inductor"]["cudagraph_skips"]


class CompiledStep(Compiled):
    def compile(self, compiled):
        self._step_optimizer = compiled(lambda: self.optimizer.step())

    def update(self, loss):
        loss.backward()
        self._step_optimizer()


class Graphed(Plain):
    """Replays whole steps, which it has captured as torch's notes on CUDA graphs show."""

    needs_cuda = True

    def make_optimizer(self):
        return super().make_optimizer(capturable=True)

    def warm_up(self):
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for batch in self.batches()[:3]:
                super().step(*batch)
        torch.cuda.current_stream().wait_stream(stream)

    def capture(self):
        self._inputs = [each.clone() for each in self.batches()[0]]
        self._graph = torch.cuda.CUDAGraph()
        self.optimizer.zero_grad()
        with torch.cuda.graph(self._graph):
            self._loss = super().step(*self._inputs)

    def step(self, *batch):
        for target, values in zip(self._inputs, batch, strict=True):
            target.copy_(values)
        self._graph.replay()
        return self._loss


class GraphBeforeAttach(Graphed):
    def before_attach(self):
        self.warm_up()
        self.capture()


class GraphAfterAttach(Graphed):
    def after_attach(self):
        self.warm_up()
        self.capture()


class GraphAsFirstStep(Graphed):
    """The first step that the peer sees is captured, and also has a tensor outside the model."""

    def make_optimizer(self):
        optimizer = super().make_optimizer()
        unused = torch.ones(1, device=self.device, requires_grad=True)
        optimizer.add_param_group({"params": [unused]})
        return optimizer

    def before_attach(self):
        self.warm_up()

    def after_attach(self):
        self.capture()


class OwnStream(Plain):
    """The host runs far ahead of the stream."""

    needs_cuda = True

    def around_loop(self):
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        return torch.cuda.stream(stream)

    def update(self, loss):
        torch.cuda._sleep(50_000_000)  # cycles
        super().update(loss)


class OwnStreamWithOverlap(OwnStream):
    has_overlap = True


class BesideCpu(Plain):
    def choose_device(self):
        return gpu() if site_number() else torch.device("cpu")

    def check(self):
        assert site_number() or not torch.cuda.is_initialized()


class LastOutput(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(48, 64, 2, batch_first=True)

    def forward(self, x):
        return self.lstm(x.reshape(len(x), 16, 48))[0][:, -1]


class Recurrent(Plain):
    """cuDNN keeps the weights in one block of memory, and warns if they leave it."""

    def choose_device(self):
        return torch.device("cpu") if is_pretended() else gpu()  # which has no LSTM

    def make_model(self):
        return nn.Sequential(LastOutput(), nn.Linear(64, 10))


class SavedFromCpu(Plain):
    moves_parameters = True

    def after_round(self):
        self.optimizer.zero_grad()
        torch.save(self.model.cpu().state_dict(), self.folder / f"{site_number()}.pt")
        self.model.to(self.device)


class LoaderWithWorkers(Plain):
    def batches(self):
        data = TensorDataset(self.images, self.labels)
        options = {"num_workers": 2, "pin_memory": True, "multiprocessing_context": "fork"}
        for batch in DataLoader(data, BATCH, **options):
            yield [each.to(self.device, non_blocking=True) for each in batch]


class FullMemory(Plain):
    """The peak of the training alone must be enough."""

    needs_cuda = True
    width = 4096

    def before_attach(self):
        for batch in self.batches():
            self.step(*batch)
        self.peak = torch.cuda.max_memory_allocated()

    def check(self):
        assert torch.cuda.max_memory_allocated() <= 1.02 * self.peak


WAYS = [
    Plain, Scaler, Compiled, FullGraph, ReducedOverhead, CompiledStep, GraphBeforeAttach,
    GraphAfterAttach, GraphAsFirstStep, OwnStream, OwnStreamWithOverlap, BesideCpu, Recurrent,
    SavedFromCpu, LoaderWithWorkers, FullMemory,
]  # fmt: skip


@dataclass
class Record:
    """What a site has seen. The lists have an entry for each round."""

    trained: list = field(default_factory=list)  # the head's bias
    merged: list = field(default_factory=list)
    losses: list = field(default_factory=list)
    reported_losses: list = field(default_factory=list)
    final: dict = field(default_factory=dict)
    warnings: list = field(default_factory=list)


def as_arrays(model):
    return {name: each.cpu().double().numpy() for name, each in model.state_dict().items()}


def addresses(model):
    return [(each.data_ptr(), each.stride()) for each in model.parameters()]


def train_round(way, site, record):
    """Nothing here waits for the GPU, since that would hide a race."""
    losses = []
    for batch in way.batches():
        loss = way.step(*batch)
        losses.append(loss.detach().clone())
        trained = way.model[-1].bias.detach().clone()
        site.step(loss)
    record.trained.append(trained)
    record.merged.append(way.model[-1].bias.detach().clone())
    record.losses.append(torch.stack(losses).mean())
    way.after_round()


def train(kind, folder, correction):
    way, record = kind(folder), Record()
    way.before_attach()
    before = addresses(way.model)
    options = {"chunk__compression": "none"}  # or a busy machine would send lossy layers
    options |= {"federate__overlap": way.has_overlap, **swarm_arguments()}
    if correction:
        options |= {f"federate__{correction}_correction": "on", "optimizer": way.optimizer}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        site = attach(
            way.model, num_samples=100, total_steps=ROUNDS * STEPS, rounds=ROUNDS, **options
        )
        way.after_attach()
        with way.around_loop():
            for _ in range(ROUNDS):
                train_round(way, site, record)
            for values in (record.trained, record.merged, record.losses):
                values[:] = [each.tolist() for each in values]
            record.final = as_arrays(way.model)
    way.check()
    assert way.moves_parameters or addresses(way.model) == before
    ours = (w for w in caught if issubclass(w.category, P2PFLWarning) or "RNN" in str(w.message))
    record.warnings = [str(each.message) for each in ours]
    record.reported_losses = [report.metrics.get("loss") for report in site.reports]
    site.close()
    return record


def train_at_two_sites(kind, folder, correction=""):
    """Return the sites' records, once it is clear that they have learned one model."""
    if kind.needs_cuda:
        require_cuda()
    first, second = at_sites(2, train, kind, folder, correction)
    torch.testing.assert_close(first.final, second.final, rtol=0, atol=0)
    assert first.losses[-1] < first.losses[0]
    return first, second


@pytest.mark.parametrize("kind", WAYS)
def test_each_round_gives_the_mean_of_what_was_trained(kind, tmp_path):
    first, second = train_at_two_sites(kind, tmp_path)
    assert first.warnings == second.warnings == []
    if not kind.has_overlap:
        mean = torch.tensor([first.trained, second.trained]).mean(0)
        torch.testing.assert_close(torch.tensor(first.merged), mean, rtol=0, atol=1e-5)
        assert first.reported_losses == pytest.approx(first.losses, abs=1e-3)


@pytest.mark.parametrize("kind", [Scaler, ReducedOverhead, CompiledStep, OwnStream, Recurrent])
@pytest.mark.parametrize("correction", ["drift", "adam"])
def test_a_correction_is_made_without_a_warning(kind, correction, tmp_path):
    first, second = train_at_two_sites(kind, tmp_path, correction)
    assert first.warnings == second.warnings == []


def test_a_graph_is_not_corrected_and_the_site_is_warned(tmp_path):
    first, _ = train_at_two_sites(GraphAfterAttach, tmp_path, "drift")
    assert any("training is not corrected" in each for each in first.warnings)


def train_with_hugging_face(folder):
    import transformers as hf

    from p2pfl_torrent import HuggingFaceCallback

    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    folder /= str(site_number())
    model = hf.GPT2LMHeadModel(hf.GPT2Config(n_embd=128, n_layer=2, n_head=2, vocab_size=500))
    torch.manual_seed(site_number())
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(50, (64, 32))]
    arguments = hf.TrainingArguments(
        folder, bf16=True, num_train_epochs=2, save_strategy="epoch", report_to=[],
        disable_tqdm=True, use_cpu=is_pretended(),
    )  # fmt: skip
    with warnings.catch_warnings():
        warnings.simplefilter("error", P2PFLWarning)
        callback = HuggingFaceCallback(**swarm_arguments())
        hf.Trainer(model, arguments, train_dataset=rows, callbacks=[callback]).train()
    assert is_pretended() or model.device == gpu()
    first_epoch = hf.GPT2LMHeadModel.from_pretrained(folder / "checkpoint-8")
    return as_arrays(first_epoch), as_arrays(model)


def test_hugging_face_in_bfloat16_saves_one_model_at_both_sites(tmp_path):
    pytest.importorskip("transformers")
    first, second = at_sites(2, train_with_hugging_face, tmp_path)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
