"""Runs the plans of ``run_plans.py`` with real peers on virtual time, each in a fork."""

# ruff: noqa: E402 - the virtual world must be installed before the package is imported

import contextvars
import os
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgspec
import trio

from tests.runlog.page.run_plans import VALUES, RunPlan
from tests.virtual import world
from tests.virtual.fork_server import LONG_CPU_LIMIT, answer, requests, run_in_fork
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process

world.install()

import torch

from p2pfl_torrent import AsyncPeer
from p2pfl_torrent.peer.outputs import run_outputs
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.runlog import resource_samples
from p2pfl_torrent.runlog.recorder import Recorder

PORT = 4001
LONGEST_RUN = 1200.0  # seconds
MEMORY: contextvars.ContextVar[int] = contextvars.ContextVar("memory")


class TaskRecorder(Recorder):
    """Writes the logs in a task of its site, since virtual time has no threads."""

    interval: float

    def start(self) -> None:
        self._scope = trio.CancelScope()
        trio.lowlevel.spawn_system_task(self._keep_recording, context=contextvars.copy_context())

    def stop(self) -> None:
        self._scope.cancel()
        self._try_to_record(last=True)
        self._log.close()

    async def _keep_recording(self) -> None:
        with self._scope:
            while True:
                await trio.sleep(self.interval)
                self._try_to_record()


def make_pattern(chunks: int) -> torch.Tensor:
    """Return values with a mean square of 1. Their sizes rank the chunks in a scrambled order."""
    sizes = (torch.arange(chunks) * 7 % chunks + 1).view(-1, 1)
    values = sizes * torch.randn(chunks, VALUES, generator=torch.Generator().manual_seed(0))
    return values / values.square().mean().sqrt()


class Site:
    """A site's machine and program."""

    def __init__(self, run: RunPlan, number: int, logs: Path, nursery: trio.Nursery) -> None:
        self.name = f"s{number}"
        self.id = identity_of(Path(self.name))
        self.plan = plan = run.sites[number]
        self.machine = Machine(
            f"198.18.{number}.1", plan.rate, plan.delay, plan.is_hidden, plan.downlink_factor
        )
        self.address = f"/ip4/{self.machine.ip}/tcp/{PORT}/p2p/{self.id}"
        self.has_ended = trio.Event()
        self.keys = {
            "federate.mode": "swarm",
            "federate.client_num": len(run.sites),
            "federate.total_round_num": run.rounds,
            "federate.start_weights": "same",
            "network.listen": f"/ip4/0.0.0.0/tcp/{PORT}",
            "storage.state_dir": self.name,
            "storage.run_dir": str(logs / self.name),
            **run.keys,
            **plan.keys,
        }
        self._goal = plan.goal * make_pattern(run.chunks)
        self._nursery = nursery
        world.network.add(self.machine)

    def evaluate(self, model: torch.nn.Module) -> dict[str, float]:
        loss = (model.weight - self._goal).square().mean().item()
        return {"accuracy": 1 / (1 + loss), "loss": loss, "rmse": loss**0.5}

    async def run(self, fate: str) -> None:
        PROCESS.set(Process(self.machine.ip))
        MEMORY.set(self.plan.memory)
        model = torch.nn.Linear(VALUES, len(self._goal), bias=False)
        model.weight.data.zero_()
        async with AsyncPeer(self.keys, model, evaluate=self.evaluate) as peer:
            async for round in peer.rounds():
                if round == 2 and fate == "leaves":
                    break
                if round == 2 and fate:
                    self._nursery.start_soon(self._kill, PROCESS.get())
                start = self.evaluate(model)
                model.weight.data.lerp_(self._goal, 0.5)
                await trio.sleep(self.plan.training)
                await peer.exchange(self.plan.samples, {"start_loss": start["loss"]})
        self.has_ended.set()

    async def _kill(self, process: Process) -> None:
        PROCESS.set(Process(self.machine.ip))
        await trio.sleep(self.plan.training / 2)
        world.network.kill(process)
        if self.plan.fate == "restarts":
            # The frozen tasks keep their files locked.
            os.rename(self.name, f"{self.name}-killed")
            shutil.copytree(f"{self.name}-killed", self.name)
            await trio.sleep(self.plan.training / 2)  # so that the others are a round ahead
            await self.run(fate="")
        self.has_ended.set()


async def run_and_exit(plan: RunPlan, logs: Path) -> NoReturn:
    """Exit the process when all sites have ended: the tasks of a killed one never do."""
    world.begin(0)
    TaskRecorder.interval = plan.record_interval
    async with trio.open_nursery() as nursery:
        try:
            sites = [Site(plan, number, logs, nursery) for number in range(len(plan.sites))]
            for site in sites:
                if site is not sites[0]:
                    site.keys["network.bootstrap"] = [sites[0].address]
                if site.keys.get("federate.secure_sums"):
                    site.keys["security.allow"] = [each.id for each in sites]
                nursery.start_soon(site.run, site.plan.fate)
                await trio.sleep(0.2)
            with trio.fail_after(LONGEST_RUN):
                for site in sites:
                    await site.has_ended.wait()
            os._exit(0)
        finally:
            nursery.cancel_scope.cancel()
            for task in nursery.child_tasks:
                world.timeline.thaw(task.context[PROCESS])


def serve(kind: type = RunPlan, main: Callable[..., Awaitable[NoReturn]] = run_and_exit) -> None:
    """Answer each line of the input, a plan and a folder, with an exit code."""
    torch.set_num_threads(1)
    trio.from_thread.run_sync = lambda function, *arguments, **_: function(*arguments)
    run_outputs.Recorder = TaskRecorder
    resource_samples.resident_memory = MEMORY.get
    for line in requests():
        plan, logs = msgspec.json.decode(line, type=tuple[kind, str])
        answer(run_in_fork(partial(main, plan, Path(logs)), LONG_CPU_LIMIT))


if __name__ == "__main__":
    serve()
