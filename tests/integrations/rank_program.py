"""Two sites of two ranks go through several cases. Run it with a directory for the results.

The ranks are forked, so that the libraries are imported once, and get the variables of torchrun.
"""

import functools
import gc
import json
import multiprocessing.connection
import os
import socket
import sys
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as lightning
import pytest
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from p2pfl_torrent import (
    ConfigError,
    DistributedPeer,
    HuggingFaceCallback,
    LightningCallback,
    P2PFLError,
    Peer,
    PeerConfig,
    attach,
)
from tests.peer.sites import mean, weights
from tests.peer.swarms import until

ROUNDS, STEPS, LR, COUNTS = 2, 2, 0.1, (4, 8)  # each step takes all samples of a site
TRAINED = (
    "ddp",
    "fsdp2",
    "fsdp2 beside plain",
    "lora",
    "late",
    "attach",
    "huggingface",
    "lightning",
)
FAILING = ("nan", "other sum", "other call", "stopped", "raises", "dies")
QUIET = {"show_progress": False, "on_address": None}
FORK = multiprocessing.get_context("fork")


def make_model(case, seed=0):
    torch.manual_seed(0 if case == "lora" else seed)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    config = LlamaConfig(  # an odd vocabulary gives unequal shards
        vocab_size=31, num_attention_heads=2, tie_word_embeddings=True, use_cache=False, **sizes
    )
    model = LlamaForCausalLM(config)
    torch.manual_seed(seed)
    return get_peft_model(model, LoraConfig()) if case == "lora" else model


def samples(site):
    return torch.randint(31, (COUNTS[site], 8), generator=torch.Generator().manual_seed(site))


def train(model, x):
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(input_ids=x, labels=x).loss.backward()
        optimizer.step()


@functools.cache
def expected(case):
    """The result of one process that uses neither this library nor torch.distributed."""
    model = make_model(case)
    for _ in range(ROUNDS):
        start, trained = weights(model), []
        for site in range(2):
            model.load_state_dict(start)
            train(model, samples(site))
            trained.append(weights(model))
        model.load_state_dict(mean(trained, COUNTS))
    return weights(model)


def wait_for_other_site(peer, round):
    work = peer._peer.member.work
    peer._peer._thread.call(until, lambda: work._swarm.round == round and work._swarm.finished)


class Rank:
    def __init__(self, site, rank, addresses, signals):
        self.site, self.rank, self.addresses, self.signals = site, rank, addresses, signals
        self.reports = []

    def config(self, case):
        is_alone = case in FAILING
        bootstrap = [self.addresses.get()] if self.site and not self.rank else []
        return PeerConfig().with_values(
            federate__mode="swarm",
            federate__client_num=1 if is_alone else 2,
            federate__total_round_num=ROUNDS,
            federate__shared_metrics=["site"] if case == "ddp" else [],
            bittorrent__enable=not is_alone,
            chunk__architecture="transformer",
            chunk__frozen="compare",
            network__bootstrap=bootstrap,
        )

    def announce(self, address):
        if not self.site:
            self.addresses.put(address)

    def loop(self, case):
        model, x, kind = make_model(case, self.site), samples(self.site), DistributedPeer
        if self.site and case in ("fsdp2 beside plain", "lora"):
            if self.rank:
                return None
            kind = Peer
        elif case.startswith("fsdp2") or case == "lora":
            layers = model.get_decoder().layers
            layers[0] = fully_shard(checkpoint_wrapper(layers[0]))
            model, x = fully_shard(model), x[self.rank :: 2]
        else:
            model, x = torch.nn.parallel.DistributedDataParallel(model), x[self.rank :: 2]

        @torch.no_grad()
        def evaluate(model):  # after which FSDP2 keeps the root's weights whole
            return {"loss": model(input_ids=samples(0), labels=samples(0)).loss}

        announce = None if case in FAILING else self.announce
        with kind(self.config(case), model, evaluate=evaluate, on_address=announce) as peer:
            for round in peer.rounds():
                train(model, x)
                self.disturb(case, round, model, peer)
                self.reports.append(peer.exchange(COUNTS[self.site], {"site": self.site}))
                assert peer.statistics().round == round + 1
            assert peer.sum({"n": torch.tensor(COUNTS[self.site])})["n"] == sum(COUNTS)
        if kind is Peer:
            return weights(model)
        state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        common = peer.common_weights()
        assert (common is None) == bool(self.rank)
        if common is not None:
            assert common.state_dict().keys() | common.unshared == state.keys()
            assert all(each.equal(state[name]) for name, each in common.state_dict().items())
        return state

    def disturb(self, case, round, model, peer):
        if case == "nan":
            next(model.parameters()).data[0] = torch.nan
        elif case == "other sum":
            peer.sum({"n": self.rank})
        elif case == "stopped":
            peer.stop()
            peer.progress(1, 1)
        elif case == "late" and round == 1:
            self.be_late(peer)
        elif self.rank and case == "other call":
            peer.restore_weights()
        elif not self.rank and case == "raises":
            raise P2PFLError("of the program")
        elif self.rank and case == "dies":
            os._exit(0)

    def be_late(self, peer):
        """Let site 0 wait longer than any collective of its training may take."""
        if self.site and not self.rank:
            self.signals.get()
            FORK.Event().wait(3)
        elif not self.site:
            dist.distributed_c10d._set_pg_timeout(timedelta(seconds=2))
            exchange = peer.exchange

            def exchange_once(*arguments):
                del peer.exchange
                if not self.rank:
                    self.signals.put(None)
                report = exchange(*arguments)
                dist.distributed_c10d._set_pg_timeout(timedelta(minutes=5))
                return report

            peer.exchange = exchange_once

    def attach(self, case):
        model, x = fully_shard(make_model(case, self.site)), samples(self.site)[self.rank :: 2]
        options = {"config": self.config(case), "on_address": self.announce, "show_progress": False}
        site = attach(model, num_samples=COUNTS[self.site], **options)
        for step in range(1, ROUNDS + 1):
            train(model, x)
            assert site.step() == step
        if self.site:  # its loop is too long
            train(model, x)
            with pytest.raises(ConfigError, match="Pass total_steps"):
                site.step()
        self.reports = site.reports
        return get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))

    def short_rounds(self):
        """Return the steps of each round. Site 1 begins when site 0 has finished."""
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        config = self.config("short").with_values(
            federate__min_work=0.1, chunk__architecture="auto"
        )
        options = {"config": config, "on_address": self.announce, "show_progress": False}
        site = attach(model, num_samples=1, steps_per_round=100 if self.site else 3, **options)
        steps = [0] * ROUNDS
        while not site.is_finished:
            if self.site and not self.rank:
                wait_for_other_site(site.peer, len(site.reports) + 1)
            model(torch.ones(2)).sum().backward()
            steps[len(site.reports)] += 1
            site.step()
        return steps

    def epochs(self):
        """Return the weights and the mean after each epoch. The sites' epochs miss their plans."""
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        config = self.config("epochs").with_values(chunk__architecture="auto")
        options = {"config": config, "on_address": self.announce, "show_progress": False}
        site = attach(model, num_samples=1, total_steps=6, epochs=2, sync=True, **options)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR)
        seen = []
        for _ in range(2):
            for _ in range(2 + 2 * self.site):
                model(torch.ones(1)).sum().backward()
                optimizer.step()
                site.step()
            site.sync()
            seen.append([model.module.weight.item(), site.mean(self.site)])
        site.close()
        return seen

    def lone_sync(self):
        """Return the error of a rank, if only rank 0 calls ``sync``. No case can follow."""
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        site = attach(model, num_samples=1, total_steps=9, bittorrent__enable=False, **QUIET)
        with pytest.raises((P2PFLError, RuntimeError)) as raised, site:
            while True:
                model(torch.ones(1)).sum().backward()
                site.step()
                if not self.rank:
                    site.sync()
        return str(raised.value)

    def write(self, case, result):
        Path(sys.argv[1], f"{case}-{self.site}-{self.rank}.json").write_text(json.dumps(result))

    def huggingface(self, case):
        model, x = make_model(case, self.site), samples(self.site)
        arguments = TrainingArguments(
            sys.argv[1], max_steps=ROUNDS * STEPS, per_device_train_batch_size=len(x) // 2,
            optim="sgd", learning_rate=LR, lr_scheduler_type="constant", max_grad_norm=0,
            save_strategy="no", report_to=[], use_cpu=True, disable_tqdm=True,
        )  # fmt: skip
        callback = HuggingFaceCallback(
            self.config(case), steps_per_round=STEPS, on_address=self.announce
        )
        data = [{"input_ids": row, "labels": row} for row in x]
        Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
        self.reports = callback.reports
        return weights(model)

    def lightning(self, case):
        class Module(lightning.LightningModule):
            def training_step(self, x):
                return self.net(input_ids=x, labels=x).loss

            def on_train_end(self):
                assert callback.peer.sum({"sites": 1})["sites"] == 2

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), lr=LR)

        module, x = Module(), samples(self.site)
        module.net = make_model(case, self.site)
        callback = LightningCallback(
            self.config(case), steps_per_round=2 * STEPS, on_address=self.announce
        )
        lightning.Trainer(
            accelerator="cpu", devices=2, strategy="ddp", max_epochs=-1, accumulate_grad_batches=2,
            callbacks=[callback], logger=False, enable_checkpointing=False,
            enable_progress_bar=False, enable_model_summary=False,
        ).fit(module, torch.utils.data.DataLoader(x, batch_size=len(x) // 4))  # fmt: skip
        self.reports = callback.reports
        return weights(module.net)

    def run(self, port):
        ranks = dict.fromkeys(("RANK", "LOCAL_RANK"), str(self.rank))
        sizes = dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), "2")
        os.environ.update(
            ranks | sizes, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo"
        )
        dist.init_process_group("gloo")
        self.write("short", self.short_rounds())
        self.write("epochs", self.epochs())
        for case in (*TRAINED, *(() if self.site else FAILING)):
            self.reports = []
            try:
                state = getattr(self, case, self.loop)(case)
            except P2PFLError as error:
                result = {"error": f"{type(error).__name__}: {error}"}
            else:
                if state is None:
                    continue
                right = expected("lora" if case == "lora" else "")
                last = self.reports[-1]
                result = {
                    "distance": max((state[k] - right[k]).abs().max().item() for k in right),
                    "report": [last.model_hash, last.members, last.loss_after, last.shared_metrics],
                }
            self.write(case, result)
        if self.site:
            self.write("lone sync", self.lone_sync())


def main():
    torch.set_num_threads(1)
    expected(""), expected("lora")  # which also imports what torch imports late
    gc.freeze()  # trainers collect garbage, which would copy the memory of each fork
    addresses, signals, processes = FORK.SimpleQueue(), FORK.SimpleQueue(), []
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as other,
    ):
        ports = [each.getsockname()[1] for each in (one, other)]
    for site in range(2):
        for rank in range(2):
            run = Rank(site, rank, addresses, signals).run
            processes.append(FORK.Process(target=run, args=[ports[site]], daemon=True))
            processes[-1].start()
    running = {process.sentinel: process for process in processes}
    while running:
        ended = multiprocessing.connection.wait(running, timeout=300)
        assert ended, "a rank hangs"
        for process in map(running.pop, ended):
            process.join()
            assert process.exitcode == 0


if __name__ == "__main__":
    main()
