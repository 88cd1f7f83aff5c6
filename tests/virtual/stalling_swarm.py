"""Runs a ``MissedRoundsCase``. Importing this module puts ``Peer`` on virtual time."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import trio
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_torrent import attach
from p2pfl_torrent.peer import base_peer
from p2pfl_torrent.peer.model import program_sensor
from p2pfl_torrent.peer.peer_identity import identity_of
from tests.virtual import threads
from tests.virtual.cases import Outcome
from tests.virtual.learning_cases import FAST
from tests.virtual.learning_swarm import PORT
from tests.virtual.learning_task import TRAINING_SAMPLES
from tests.virtual.missed_rounds import MissedRoundsCase
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

SITES = 4
ROUNDS = 32
STEPS = 15  # in a round
RATE = 0.3
TRAINING = 10.0  # seconds
DEADLINE = 5.0
STALL = 8.0

threads.install()
base_peer.ProgramSensor = lambda: program_sensor.ProgramSensor(processor_seconds=lambda: 0.0)
torch.set_num_threads(1)


class StallingSwarm:
    """Sites that each have mostly their own digits, with their files in the working directory."""

    def __init__(self, case: MissedRoundsCase) -> None:
        self._case = case
        rng = np.random.default_rng(case.seed)
        images, labels = load_digits(return_X_y=True)
        order = rng.permutation(len(labels))
        self._images = torch.tensor(images[order]).float() / 16
        self._labels = torch.tensor(labels[order])
        shares = rng.dirichlet([0.2] * SITES, 10).cumsum(1)[labels[order[:TRAINING_SAMPLES]]]
        self._owners = (rng.random((TRAINING_SAMPLES, 1)) > shares[:, :-1]).sum(1)
        self._stalls = rng.random((SITES, ROUNDS)) < case.missed_share
        self._address = f"/ip4/198.18.0.1/tcp/{PORT}/p2p/{identity_of(Path('s0'))}"
        self._figures: dict[str, float] = {}

    async def run(self) -> Outcome:
        """Run until all sites have left. The figures are those of the first site."""
        async with trio.open_nursery() as nursery:
            for number in range(SITES):
                nursery.start_soon(self._run_site, number)
                await trio.sleep(0.2)
        return Outcome([], [], [], timeline.now, time.process_time(), "", figures=self._figures)

    async def _run_site(self, number: int) -> None:
        machine = network.add(Machine(f"198.18.{number}.1", FAST, 0.015))
        PROCESS.set(Process(machine.ip))
        await threads.Thread(partial(self._train, number)).run()

    def _train(self, number: int) -> None:
        torch.manual_seed(self._case.seed)
        model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        samples = np.flatnonzero(self._owners == number)
        batches = np.random.default_rng((self._case.seed, number))
        has_schedule = self._case.has_schedule
        optimizer = torch.optim.SGD(model.parameters(), 2 * RATE if has_schedule else RATE)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
            optimizer, ROUNDS * STEPS, eta_min=0 if has_schedule else RATE
        )
        site = attach(
            model,
            self._address if number else None,
            num_samples=len(samples),
            peers=SITES,
            rounds=ROUNDS,
            steps_per_round=STEPS,
            deadline=DEADLINE,
            listen=f"/ip4/0.0.0.0/tcp/{PORT}",
            state_dir=f"s{number}",
            scheduler=scheduler,
            show_progress=False,
            on_address=None,
        )
        while not site.is_finished:
            round, step = divmod(site.steps_done, STEPS)
            is_stalled = step == 0 and bool(self._stalls[number, round])
            threads.wait(trio.sleep, TRAINING / STEPS + STALL * is_stalled)
            batch = batches.choice(samples, 32)
            loss = nn.functional.cross_entropy(model(self._images[batch]), self._labels[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            site.step(loss)
        site.close()
        if number == 0:
            guesses = model(self._images[TRAINING_SAMPLES:]).argmax(1)
            is_right = guesses == self._labels[TRAINING_SAMPLES:]
            self._figures["accuracy"] = 100 * is_right.float().mean().item()
            merged = (report for report in site.reports if report.counted)
            self._figures["counted"] = fmean(len(report.counted) / SITES for report in merged)
