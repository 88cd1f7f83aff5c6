"""Blocking programs that resume from checkpoints: a loop with `attach`, and a trainer.

Importing this module puts `Peer` on virtual time.
"""

import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing, suppress
from contextvars import ContextVar

import torch
import trio

from p2pfl_torrent import P2PFLWarning, Peer, PeerStoppedError, WarningIssued, attach
from p2pfl_torrent import Site as AttachedSite
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.peer import base_peer
from p2pfl_torrent.peer.model import program_sensor
from p2pfl_torrent.peer.peer_runner import PeerRunner
from tests.virtual import threads
from tests.virtual.ledger import Weights, samples_of
from tests.virtual.sites import START_ALL, ProgramError, Site

_SITE: ContextVar[Site] = ContextVar("site")

threads.install()
base_peer.PeerRunner = lambda *arguments: _SITE.get().observe(PeerRunner(*arguments))
base_peer.ProgramSensor = lambda: program_sensor.ProgramSensor(processor_seconds=lambda: 0.0)
torch.set_num_threads(1)
torch.optim.SGD([torch.zeros(1)]).step()  # imports its modules once for all forks


def _show_warning(message: Warning, *_: object) -> None:
    _SITE.get().note(WarningIssued("program", str(message)))


class BlockingProgram(ABC):
    """Implements ``sites.Program`` for a program that runs in a thread."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._thread = threads.Thread(self._main)

    def stop(self, error: BaseException) -> None:
        self._thread.interrupt(error)

    async def run(self) -> Weights | None:
        _SITE.set(self._site)
        warnings.simplefilter("always", P2PFLWarning)
        warnings.showwarning = _show_warning
        with suppress(KeyboardInterrupt, SystemExit, ProgramError):
            try:
                await self._thread.run()
            except PeerStoppedError as error:
                if START_ALL not in str(error):
                    raise
                self._site.printed.append(str(error))  # in the traceback
                return None
            return self._weights()
        return None

    @abstractmethod
    def _main(self) -> None:
        """Run the program in its thread."""

    @abstractmethod
    def _weights(self) -> Weights:
        """Return a copy of the model's weights."""


class TorchProgram(BlockingProgram):
    """Trains the ledger, and saves a checkpoint after each step."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._step, weights = site.checkpoint or (0, site.task.start_weights(site.number))
        self._total = self._site.case.steps * site.case.rounds
        self._model = torch.nn.ParameterDict({n: torch.tensor(w) for n, w in weights.items()})
        # The peer corrects its gradients, but only the ledger may move the weights.
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.0)
        self._options = {"config": site.config, "show_progress": False, "on_address": None}
        self._summed_round = 0

    def _weights(self) -> Weights:
        return {name: each.detach().numpy().copy() for name, each in self._model.items()}

    def _train(self, peer: Peer | None, count_step: Callable[[], object]) -> None:
        """Take a step, count it unless the loop ends early, and save a checkpoint."""
        site = self._site
        site.round = round = min(site.peer.member.round, site.case.rounds)
        if peer is not None and site.case.calls_sum and round != self._summed_round:
            self._summed_round = round
            threads.call(site.enter, "summing")
            total = peer.sum({"value": round << site.number}, name="value")
            site.sums.append((round, total["value"]))
        threads.call(site.enter, "training")
        threads.wait(trio.sleep, site.step_seconds)
        for name, values in site.task.train(self._weights(), site.number, round, 1).items():
            self._model[name].data.copy_(torch.from_numpy(values))
            self._model[name].grad = torch.full(values.shape, 0.001 * site.number)
        self._optimizer.step()
        if site.is_gone:
            return
        self._step += 1
        if self._step % self._site.case.steps == 0:
            threads.call(site.enter, "waiting")
        count_step()
        # With overlap, only a checkpoint from between two rounds keeps all training.
        if self._step % self._site.case.steps == 0 or not site.config.federate.overlap:
            site.checkpoint = self._step, self._weights()


class AttachedLoop(TorchProgram):
    def _attach(self) -> AttachedSite:
        return attach(
            self._model,
            num_samples=samples_of(self._site.number),
            total_steps=self._total,
            steps_per_round=self._site.case.steps,
            steps_done=self._step,
            optimizer=self._optimizer,
            **self._options,
        )

    def _main(self) -> None:
        attached = self._attach()

        def count_step() -> None:
            self._step = attached.step()

        with closing(attached):
            self._step = attached.steps_done
            while self._step < self._total and not (attached.is_finished or self._site.is_gone):
                self._train(attached.peer, count_step)
            threads.call(self._site.enter, "leaving")


class CountingLoop(AttachedLoop):
    """Takes all its steps, whatever ``step`` returns, so only an error keeps it from saving."""

    def _main(self) -> None:
        attached = self._attach()
        with closing(attached):
            while self._step < self._total:
                self._train(None if attached.is_finished else attached.peer, attached.step)
            threads.call(self._site.enter, "leaving")


class Trainer(TorchProgram):
    """Calls the schedule as both callbacks do. On a signal, it ends its step, saves, and stops."""

    _has_signal = False

    def stop(self, error: BaseException) -> None:
        if isinstance(error, KeyboardInterrupt):
            self._has_signal = True
        else:
            super().stop(error)

    def _skip(self, steps: int) -> None:
        self._step += steps

    def _main(self) -> None:
        schedule = TrainerSchedule(None, None, samples_of(self._site.number), self._options)
        training = Training(
            self._model,
            samples=lambda: None,
            epoch=self._site.case.steps,
            total=self._total,
            step=self._step,
            skip=self._skip,
            optimizer=self._optimizer,
            counts_epochs=True,
            is_stopping=lambda: self._has_signal,
        )

        def count_step() -> None:
            self._skip(schedule.shorten_if_due())
            schedule.step(lambda: None)

        with closing(schedule):
            schedule.begin(training)
            while self._step < self._total and not schedule.is_over:
                self._train(schedule.peer, count_step)
                if self._has_signal or self._site.is_gone:
                    break
            threads.call(self._site.enter, "leaving")
            schedule.end(is_stopped=self._has_signal)
        if self._has_signal:
            raise SystemExit
