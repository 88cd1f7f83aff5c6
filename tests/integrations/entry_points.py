"""Runs a program's rounds at two real sites, by each of the entry points."""

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, P2PFLError, Peer, attach, join
from tests.integrations.test_site import together

ENTRY_POINTS = [
    "attach",
    pytest.param("Peer", marks=pytest.mark.thorough),
    pytest.param("AsyncPeer", marks=pytest.mark.thorough),
    pytest.param("lightning", marks=pytest.mark.slow),
]


def federate(entry, model, train, options, rounds=3):
    """Call ``train(round)`` in each round, and return the model."""
    options = {"rounds": rounds, **options}
    if entry == "attach":
        with attach(model, num_samples=1, steps_per_round=1, **options) as site:
            while not site.is_finished:
                train(site.steps_done + 1)
                site.step()
    elif entry == "lightning":
        _by_lightning(model, train, options)
    else:
        config = join(model, **options).config
        arguments = {key: options.get(key) for key in ("on_address", "same", "optimizer")}
        if entry == "Peer":
            _by_peer(Peer(config, model, **arguments), train)
        else:
            trio.run(_by_async_peer, AsyncPeer(config, model, **arguments), train)
    return model


def _by_peer(peer, train):
    with peer:
        for round in peer.rounds():
            train(round)
            peer.exchange(1)


async def _by_async_peer(peer, train):
    async with peer:
        for round in range(1, peer.config.rounds + 1):
            await trio.to_thread.run_sync(train, round)
            await peer.exchange(1)


def _by_lightning(model, train, options):
    import lightning.pytorch as lightning

    from p2pfl_torrent import LightningCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False
            self._modules.update(model._modules)

        def training_step(self, batch):
            train(self.current_epoch + 1)

        def configure_optimizers(self):
            return None

    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    trainer = lightning.Trainer(
        max_epochs=options["rounds"],
        callbacks=[LightningCallback(**options)],
        accelerator="cpu",
        **dict.fromkeys(quiet, False),
    )
    trainer.fit(Module(), torch.utils.data.DataLoader([0]))


def at_two_sites(program, **options):
    """Return the results of ``program(number, options)``, or the errors that have ended it."""

    def run(number, _, options):
        try:
            return program(number, options)
        except P2PFLError as error:
            return error

    # Without any linger, the first site to finish may leave before the other has its update.
    return together(run, bittorrent__linger=5, **options)


def network():
    """Two layers whose values are the same at every call, in any thread."""
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    for parameter in model.parameters():
        nn.init.constant_(parameter, 1.0)
    return model


def descend(model, optimizer, slope):
    """Take a step in which each value that needs a gradient gets this one."""
    optimizer.zero_grad()
    sum(slope * each.sum() for each in model.parameters()).backward()
    optimizer.step()


def values(model):
    """The different values of a model's parameters."""
    return {round(value, 4) for each in model.parameters() for value in each.flatten().tolist()}
