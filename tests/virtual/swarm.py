"""Runs the sites of a case, and injects its faults."""

from __future__ import annotations

import io
import logging
import time
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import trio

from p2pfl_torrent import RoundFinished, TrainingProgress, cli
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from tests.virtual.cases import Case, Fault, Outcome
from tests.virtual.checks import problems_of
from tests.virtual.ledger import Ledger
from tests.virtual.network import Machine
from tests.virtual.site_program import Site
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.world import network, timeline

PORT = 4001
NODE_IP = "198.19.0.1"
STANDSTILL = 200.0  # seconds without a fault, a training or a new phase that end a run
LONGEST_RUN = 3600.0  # seconds
STRANDED = 10.0  # seconds after which finished sites are started again for a site without a model


class Swarm:
    """The sites of a case, with their files in the working directory."""

    def __init__(self, case: Case, nursery: trio.Nursery) -> None:
        count = len(case.trainings)
        self._case, self._nursery = case, nursery
        self._ledger = Ledger(count, case.rounds, case.values)
        self._sites = [Site(n, case, self._ledger, self._note_phase) for n in range(count)]
        self._due = {fault: trio.Event() for fault in case.faults}
        self._active_at = 0.0
        self._logged = io.StringIO()
        handler = logging.StreamHandler(self._logged)
        handler.setLevel(logging.ERROR)
        logging.getLogger("p2pfl_torrent").addHandler(handler)

    async def run(self) -> Outcome:
        """Run until every site has a final model, or nothing happens any more."""
        self._configure(await self._nursery.start(_serve_node) if self._case.hidden else None)
        for fault in self._due:
            self._nursery.start_soon(self._inject, fault)
        for site in self._sites:
            site.start(self._nursery)
            await trio.sleep(timeline.rng.uniform(0.1, 0.5))
        await self._watch()
        problems = [*problems_of(self._case, self._sites, self._ledger)]
        if logged := self._logged.getvalue():
            problems.append(f"an error was logged: {logged}")
        injected = {fault for site in self._sites for fault, _ in site.suffered}
        return Outcome(
            problems=[self._with_names(problem) for problem in problems],
            missed=[fault for fault in self._due if fault not in injected],
            log=self._log(),
            seconds=timeline.now,
            cpu_seconds=time.process_time(),
            trace=network.trace.hexdigest()[:16],
        )

    def _configure(self, node: str | None) -> None:
        case, first = self._case, self._sites[0]
        if case.uses_init:
            options = [f"--site={s.name}={s.id}@{s.machine.ip}:{PORT}" for s in self._sites]
            protection = ["--secure-sums"] if case.is_secure else []
            write_files(*options, f"--rounds={case.rounds}", *protection)
        for site in self._sites:
            sources: list[Any] = ["swarm.yaml", f"site-{site.name}.yaml", {"storage.run_dir": ""}]
            if not case.uses_init:
                address = f"/ip4/{first.machine.ip}/tcp/{PORT}/p2p/{first.id}"
                keys = {
                    "federate.mode": "auto",
                    "federate.join_timeout": "1 day",
                    "federate.client_num": len(self._sites),
                    "federate.total_round_num": case.rounds,
                    "network.listen": f"/ip4/0.0.0.0/tcp/{PORT if site is first else 0}",
                    "network.bootstrap": [] if site is first else [address],
                    "storage.state_dir": str(site.state_dir),
                }
                sources = [keys]
            if node is not None:
                sources.append({"network.bootstrap": [node], "network.announce": []})
            site.config = combine_sources(*sources, case.settings)

    def _note_phase(self) -> None:
        self._active_at = timeline.now
        is_transfer = all(site.phase != "training" for site in self._sites)
        for fault, due in self._due.items():
            site = self._sites[fault.site]
            phases = [site.phase]
            if site.phase == "waiting" and is_transfer:
                phases.append("transfer")
            if site.round > fault.round or (site.round == fault.round and fault.phase in phases):
                due.set()

    async def _inject(self, fault: Fault) -> None:
        await self._due[fault].wait()
        await trio.sleep(fault.delay)
        await self._sites[fault.site].suffer(fault, self._nursery)

    async def _watch(self) -> None:
        has_helped = False
        while timeline.now < min(self._active_at + STANDSTILL, LONGEST_RUN):
            await trio.sleep(0.5)
            unfinished = [site for site in self._sites if site.final is None]
            if not unfinished or any(site.errors for site in self._sites):
                return
            if any(site.away.locked() or site.phase == "training" for site in self._sites):
                self._active_at = timeline.now
            ended = [site for site in self._sites if site.phase == "ended"]
            if ended and not has_helped and timeline.now > self._active_at + STRANDED:
                has_helped = True
                for site in ended:  # as the manual tells users to do
                    site.start(self._nursery)

    def _log(self) -> list[str]:
        entries = [(when, site.name, what) for site in self._sites for when, what in site.history]
        return [
            self._with_names(f"{when:8.3f} {name} {_describe(what)}")
            for when, name, what in sorted(entries, key=lambda entry: entry[0])
            if not isinstance(what, TrainingProgress)
        ]

    def _with_names(self, text: str) -> str:
        for site in self._sites:
            text = text.replace(site.id, site.name)
        return text


def write_files(*options: str) -> None:
    """Run ``p2pfl-torrent init`` in the working directory."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        assert cli.main(["init", "--yes", *options]) == 0, output.getvalue()


async def _serve_node(task_status: trio.TaskStatus[str]) -> None:
    network.add(Machine(NODE_IP, rate=1e8, delay=0.005))
    PROCESS.set(Process(NODE_IP))
    listen = [f"/ip4/{NODE_IP}/tcp/{PORT}"]
    await serve_bootstrap(listen, None, lambda addresses: task_status.started(addresses[0]))


def _describe(event: object) -> str:
    if not isinstance(event, RoundFinished):
        return str(event)
    report = event.report
    owners = " ".join(f"{each.owner}:{each.status}" for each in report.owners)
    return f"ROUND {report.round}: {report.closed_by}, model {report.model_hash[:8]}, {owners}"
