"""Runs the sites of a case, and injects its faults."""

from __future__ import annotations

import io
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import trio

from p2pfl_torrent import RoundFinished, TrainingProgress, cli
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from simulation.wait_watch import WaitWatch
from tests.virtual.array_program import ArrayProgram
from tests.virtual.cases import NODE_DELAY, Case, Fault, Outcome
from tests.virtual.checks import exemptions_of, problems_of
from tests.virtual.ledger import Ledger
from tests.virtual.network import Machine
from tests.virtual.sites import Program, Site
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.users import follow_advice_to_restart
from tests.virtual.world import network, timeline

PORT = 4001
NODE_IP = "198.19.0.1"
LONGEST_RUN = 1500.0  # seconds, beside those of the faults


class Swarm:
    """The sites of a case, with their files in the working directory."""

    def __init__(self, case: Case, nursery: trio.Nursery) -> None:
        count = len(case.trainings)
        self._case, self._nursery = case, nursery
        self._ledger = Ledger(count, case.rounds, case.values, case.momentum)
        self._waits = WaitWatch(timeline.current_time, case.go_on_after)
        self._sites = [
            Site(n, case, self._ledger, self._waits, load_program(case), self._note_phase)
            for n in range(count)
        ]
        self._due = {fault: trio.Event() for fault in case.faults}
        self._logged = io.StringIO()
        handler = logging.StreamHandler(self._logged)
        handler.setLevel(logging.ERROR)
        logging.getLogger("p2pfl_torrent").addHandler(handler)

    async def run(self) -> Outcome:
        """Run until every site has a final model, or a wait is wrong."""
        delay = self._case.node_delay
        self._configure(await self._nursery.start(serve_node, delay) if self._case.hidden else None)
        for fault in self._due:
            self._nursery.start_soon(self._inject, fault)
        for site in self._sites:
            site.start(self._nursery)
            await trio.sleep(timeline.rng.uniform(0.1, 0.5))
        problems = await self._watch()
        problems += self._problems()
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
            exemptions=exemptions_of(self._case, self._sites),
        )

    def _problems(self) -> Iterator[str]:
        return problems_of(self._case, self._sites, self._ledger)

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
            site.config = site.next_config = combine_sources(*sources, case.settings)
            if site.number in (*case.relays, *case.later_relays):
                site.next_config = combine_sources(*sources, case.settings, {"network.relay": True})
                if site.number in case.relays:
                    site.config = site.next_config

    def _set_firewalls(self) -> None:
        for pair in self._case.blocked:
            site, other = (self._sites[number] for number in pair.sites)
            is_blocked = pair.first <= site.round <= (pair.last or site.round)
            network.set_blocked(site.machine, other.machine, is_blocked)

    def _note_phase(self) -> None:
        self._set_firewalls()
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

    async def _watch(self) -> list[str]:
        """Act as the users until the run is over; return what is wrong with a wait, if anything."""
        sites = self._sites
        until = LONGEST_RUN + sum(fault.seconds for fault in self._case.faults)
        while timeline.now < until:
            await trio.sleep(0.5)
            if all(site.final or site.is_gone for site in sites) or any(s.errors for s in sites):
                break
            running = [site.id for site in sites if site.is_running]
            if (found := self._waits.check(running)) is not None:
                return [": ".join(found)]
            self._waits.follow_advice(running)
            follow_advice_to_restart(sites, self._nursery)
        return []

    def _log(self) -> list[str]:
        entries = [(when, site.name, what) for site in self._sites for when, what in site.history]
        return [
            self._with_names(f"{when:8.3f} {name} {describe_event(what)}")
            for when, name, what in sorted(entries, key=lambda entry: entry[0])
            if not isinstance(what, TrainingProgress)
        ]

    def _with_names(self, text: str) -> str:
        for site in self._sites:
            text = text.replace(site.id, site.name)
        return text


def load_program(case: Case) -> Callable[[Site], Program]:
    """Return the class of a case's program, and import torch only if that needs it."""
    if case.program == "rounds":
        return ArrayProgram
    from tests.virtual.torch_programs import AttachedLoop, CountingLoop, Trainer

    return {"attach": AttachedLoop, "own count": CountingLoop, "trainer": Trainer}[case.program]


def write_files(*options: str) -> None:
    """Run ``p2pfl-torrent init`` in the working directory."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        assert cli.main(["init", "--yes", *options]) == 0, output.getvalue()


async def serve_node(delay: float = NODE_DELAY, *, task_status: trio.TaskStatus[str]) -> None:
    network.add(Machine(NODE_IP, rate=1e8, delay=delay))
    PROCESS.set(Process(NODE_IP))
    listen = [f"/ip4/{NODE_IP}/tcp/{PORT}"]
    await serve_bootstrap(listen, None, lambda addresses: task_status.started(addresses[0]))


def describe_event(event: object) -> str:
    if not isinstance(event, RoundFinished):
        return str(event)
    report = event.report
    owners = " ".join(f"{each.owner}:{each.status}" for each in report.owners)
    group = "" if report.group is None else f", group {report.group}"
    return (
        f"ROUND {report.round}: {report.closed_by}, model {report.model_hash[:8]}, {owners}{group}"
    )
