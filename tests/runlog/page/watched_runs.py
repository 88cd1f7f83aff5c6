"""Runs the plans of ``watched_plans.py`` with real peers on virtual time."""

# This import installs the virtual world, so it must precede those of the package.
from tests.runlog.page.virtual_runs import MEMORY, PORT, TaskRecorder, serve  # isort: skip

import hashlib
import os
import shutil
import time
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch
import trio

from p2pfl_torrent import AsyncPeer
from p2pfl_torrent.peer.member import secure_sums
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.store import checkpoints, update_files
from p2pfl_torrent.store.store_errors import StoreFullError
from tests.runlog.page.watched_plans import FAULTY_ROUND, Look, Notes, WatchedPlan
from tests.virtual import world
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process


class Fleet:
    """The sites' programs, and the faults of their machines."""

    def __init__(self, plan: WatchedPlan, logs: Path, nursery: trio.Nursery) -> None:
        self.notes = Notes()
        self._plan = plan
        self._logs = logs
        self._nursery = nursery
        self._ids = {name: identity_of(Path(name)) for name in plan.trainings}
        self._ips = {name: f"198.18.{number}.1" for number, name in enumerate(plan.trainings)}
        self._truth = dict.fromkeys(plan.trainings, ("down", time.time()))
        self._is_full = False
        for ip in self._ips.values():
            world.network.add(Machine(ip, plan.rate, 0.02, False, 1.0))
        self._fail_when_full(update_files.UpdateFiles, "write")
        self._fail_when_full(checkpoints.Checkpoints, "open_writer")
        self._fail_when_full(secure_sums, "save_dealt_round")

    def _fail_when_full(self, owner: object, name: str) -> None:
        write = getattr(owner, name)

        def checked(*arguments: Any, **options: Any) -> Any:
            if self._is_full and PROCESS.get().ip == self._ips[self._plan.victim]:
                raise StoreFullError("No space left on device")
            return write(*arguments, **options)

        setattr(owner, name, checked)

    def _keys(self, name: str) -> dict[str, Any]:
        return {
            "swarm.name": "ward",
            "swarm.sites": self._ids,
            "swarm.site": name,
            "security.admission": "allowlist",
            "security.allow": list(self._ids.values()),
            "federate.mode": "auto",
            "federate.client_num": len(self._ids),
            "federate.total_round_num": self._plan.rounds,
            "federate.join_timeout": 20_000,
            "federate.start_weights": "same",
            "network.listen": f"/ip4/0.0.0.0/tcp/{PORT}",
            "network.bootstrap": [
                f"/ip4/{ip}/tcp/{PORT}/p2p/{self._ids[site]}" for site, ip in self._ips.items()
            ],
            "storage.state_dir": name,
            "storage.run_dir": str(self._logs / name),
            **self._plan.keys,
        }

    async def run_site(self, name: str, fate: str) -> None:
        plan = self._plan
        PROCESS.set(Process(self._ips[name]))
        MEMORY.set(10**8)
        await trio.sleep(plan.outage if fate == "late" else 0)
        model = torch.nn.Linear(plan.values // 64, 64, bias=False)
        model.weight.data.zero_()
        scores = {"accuracy": (1 + list(self._ids).index(name)) / 10}
        self._truth[name] = "joining", time.time()
        async with AsyncPeer(self._keys(name), model, evaluate=lambda model: scores) as peer:
            self._nursery.start_soon(self._watch, name, peer)
            async for round in peer.rounds():
                self._truth[name] = "training", time.time()
                if round == FAULTY_ROUND and fate == "killed":
                    self._nursery.start_soon(self._kill_and_restart, name, PROCESS.get())
                await trio.sleep(plan.trainings[name])
                model.weight.data += 0.01 * torch.randn_like(model.weight)
                self._truth[name] = "exchange", time.time()
                if round == FAULTY_ROUND and fate == "full":
                    self._nursery.start_soon(self._fill_disk)
                if plan.shows:
                    await peer.sum({"n": 1}, show=scores if name == plan.shows else None)
                report = await peer.exchange(100)
                counted = [site for site in self._ids if self._ids[site] in report.counted]
                self.notes.counted.setdefault(name, {})[round] = counted
            self._truth[name] = "done", time.time()
            self.notes.ended[name] = time.time()
        self.notes.models[name] = hashlib.sha256(model.weight.data.numpy()).hexdigest()

    async def _watch(self, name: str, peer: AsyncPeer) -> None:
        while name not in self.notes.ended:
            truth = dict(self._truth)
            if self._is_full:
                truth[self._plan.victim] = "full", truth[self._plan.victim][1]
            self.notes.looks.append(Look(name, peer.statistics().sites, truth))
            await trio.sleep(TaskRecorder.interval)

    async def _kill_and_restart(self, name: str, process: Process) -> None:
        PROCESS.set(Process(self._ips[name]))
        await trio.sleep(self._plan.trainings[name] / 2)
        world.network.kill(process)
        self._truth[name] = "down", time.time()
        os.rename(name, f"{name}-killed")  # the frozen tasks keep their files locked
        shutil.copytree(f"{name}-killed", name)
        await trio.sleep(self._plan.outage)
        await self.run_site(name, fate="")

    async def _fill_disk(self) -> None:
        await trio.sleep(0.01)  # without secure sums, the site has published by then
        self._is_full = True
        await trio.sleep(self._plan.outage / 2)
        for voter in self._plan.voters:
            await trio.Path(voter, "go-on").touch()
        await trio.sleep(self._plan.outage / 2)
        self._is_full = False
        victim = self._plan.victim
        self._truth[victim] = self._truth[victim][0], time.time()


async def run_and_exit(plan: WatchedPlan, logs: Path) -> NoReturn:
    """Write ``notes.json`` when all sites have ended or are long overdue, and exit."""
    world.begin(0)
    torch.manual_seed(0)
    longest = max(plan.trainings.values())
    TaskRecorder.interval = max(3.0, longest / 20)
    async with trio.open_nursery() as nursery:
        fleet = Fleet(plan, logs, nursery)
        for name in plan.trainings:
            nursery.start_soon(fleet.run_site, name, plan.fate if name == plan.victim else "")
        with trio.move_on_after(2 * plan.rounds * (longest + 60) + plan.outage):
            while len(fleet.notes.models) < len(plan.trainings):  # noqa: ASYNC110
                await trio.sleep(TaskRecorder.interval)
        (logs / "notes.json").write_bytes(msgspec.json.encode(fleet.notes))
        os._exit(0)


if __name__ == "__main__":
    serve(WatchedPlan, run_and_exit)
