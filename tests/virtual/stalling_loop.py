"""A loop with `attach` and a scheduler, which learns digits and stalls in some rounds."""

from statistics import fmean

import numpy as np
import torch
import trio
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_torrent import Site as AttachedSite
from p2pfl_torrent import attach
from tests.virtual import threads
from tests.virtual.learning_task import TRAINING_SAMPLES
from tests.virtual.ledger import Weights
from tests.virtual.sites import Site
from tests.virtual.torch_programs import BlockingProgram

RATE = 0.3
STALL = 8.0  # seconds


class StallingLoop(BlockingProgram):
    """Each site has mostly its own digits. The first one notes the run's figures."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        case = site.case
        sites = len(case.trainings)
        rng = np.random.default_rng(case.seed)
        images, labels = load_digits(return_X_y=True)
        order = rng.permutation(len(labels))
        self._images = torch.tensor(images[order]).float() / 16
        self._labels = torch.tensor(labels[order])
        shares = rng.dirichlet([0.2] * sites, 10).cumsum(1)[labels[order[:TRAINING_SAMPLES]]]
        owners = (rng.random((TRAINING_SAMPLES, 1)) > shares[:, :-1]).sum(1)
        self._samples = np.flatnonzero(owners == site.number)
        self._stalls = rng.random((sites, case.rounds))[site.number] < case.stalled_share
        torch.manual_seed(case.seed)
        self._model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def _weights(self) -> Weights:
        return {name: each.numpy().copy() for name, each in self._model.state_dict().items()}

    def _main(self) -> None:
        own = self._site
        case = own.case
        batches = np.random.default_rng((case.seed, own.number))
        is_falling = case.program == "falling rate"
        optimizer = torch.optim.SGD(self._model.parameters(), 2 * RATE if is_falling else RATE)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
            optimizer, case.rounds * case.steps, eta_min=0 if is_falling else RATE
        )
        site = attach(
            self._model,
            next(iter(own.config.network.bootstrap), None),
            num_samples=len(self._samples),
            peers=len(case.trainings),
            rounds=case.rounds,
            steps_per_round=case.steps,
            deadline=case.deadline,
            listen=own.config.network.listen,
            state_dir=own.state_dir,
            scheduler=scheduler,
            show_progress=False,
            on_address=None,
        )
        while not site.is_finished:
            round, step = divmod(site.steps_done, case.steps)
            is_stalled = step == 0 and bool(self._stalls[round])
            own.round = round + 1
            threads.call(own.enter, "training")
            threads.wait(trio.sleep, own.step_seconds + STALL * is_stalled)
            batch = batches.choice(self._samples, 32)
            logits = self._model(self._images[batch])
            loss = nn.functional.cross_entropy(logits, self._labels[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            if step == case.steps - 1:
                threads.call(own.enter, "waiting")
            site.step(loss)
        threads.call(own.enter, "leaving")
        site.close()
        self._note_figures(site)

    def _note_figures(self, site: AttachedSite) -> None:
        guesses = self._model(self._images[TRAINING_SAMPLES:]).argmax(1)
        is_right = guesses == self._labels[TRAINING_SAMPLES:]
        counts = (len(report.counted) for report in site.reports if report.counted)
        self._site.figures["accuracy"] = 100 * is_right.float().mean().item()
        self._site.figures["counted"] = fmean(counts) / len(self._site.case.trainings)
