"""Runs the sites of any case, injects its faults, and has the run judged."""

import io
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import trio

from p2pfl_torrent import cli
from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.seals import seal_machine
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from simulation.wait_watch import WaitWatch
from tests.virtual.array_program import ArrayProgram
from tests.virtual.cases import NODE_DELAY, SLOW_JOBS, Case, Fault, Outcome
from tests.virtual.figures import figures_of
from tests.virtual.invariants import problems_of
from tests.virtual.invariants.run import Run
from tests.virtual.ledger import Ledger
from tests.virtual.network import Machine
from tests.virtual.partition import Partition
from tests.virtual.power_supply import PowerSupply
from tests.virtual.run_log import RunLog
from tests.virtual.sites import Program, Site
from tests.virtual.tasks import make_task
from tests.virtual.timeline import PROCESS, Process
from tests.virtual.transfers import Transfers, plant_idle_wait
from tests.virtual.users import follow_advice_to_restart
from tests.virtual.world import network, timeline

PORT = 4001
NODE_IP = "198.19.0.1"


class Swarm:
    """The sites of a case, with their files in the working directory."""

    def __init__(self, case: Case, nursery: trio.Nursery) -> None:
        self._case = case
        self._nursery = nursery
        self._task = make_task(case)
        self._waits = WaitWatch(timeline.current_time, case.go_on_after)
        self._sites = [
            Site(number, case, self._task, self._waits, load_program(case), self._note_phase)
            for number in range(len(case.trainings))
        ]
        self._due = {fault: trio.Event() for fault in case.faults if fault.kind not in SLOW_JOBS}
        self._partition = Partition(case.split, self._sites, self._waits) if case.split else None
        self._transfers = Transfers(self._peer_at)
        self._log = RunLog(self._sites)

    async def run(self) -> Outcome:
        """Run until every site has a final model, or a wait is wrong."""
        case = self._case
        has_node = case.hidden or case.has_node
        self._configure(
            await self._nursery.start(serve_node, case.node_delay) if has_node else None
        )
        power = PowerSupply(case.cut, self._sites, self._nursery) if case.cut else None
        self._change_library()
        if self._partition:
            self._nursery.start_soon(self._partition.run)
        for fault in self._due:
            self._nursery.start_soon(self._inject, fault)
        for site in self._sites:
            site.start(self._nursery)
            await trio.sleep(timeline.rng.uniform(*case.start_gap))
        wrong_wait = await self._watch()
        injected = {fault for site in self._sites for fault, _ in site.suffered}
        missed = [fault for fault in case.faults if fault not in injected]
        run = Run(
            case,
            self._sites,
            self._task,
            self._transfers,
            wrong_wait=wrong_wait,
            logged_errors=self._log.errors,
            missed=missed + power.missed() if power else missed,
            partition=self._partition,
            lost_chunks=power.spoilt if power else set(),
        )
        return Outcome(
            problems=[self._log.with_names(problem) for problem in problems_of(run)],
            missed=run.missed,
            log=self._log.lines(),
            seconds=timeline.now,
            cpu_seconds=time.process_time(),
            trace=network.trace.hexdigest()[:16],
            exemptions=run.exemptions,
            figures=figures_of(run) | ({"syncs": power.syncs} if power else {}),
            finals=[site.final.hash[:16] if site.final else "" for site in self._sites],
        )

    def _peer_at(self, ip: str) -> str:
        return next(site.id for site in self._sites if site.machine.ip == ip)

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
                port = PORT if site is first or case.has_fixed_ports else 0
                keys = {
                    "federate.mode": "auto",
                    "federate.join_timeout": "1 day",
                    "federate.client_num": len(self._sites),
                    "federate.total_round_num": case.rounds,
                    "network.listen": f"/ip4/0.0.0.0/tcp/{port}",
                    "network.bootstrap": [] if site is first else [address],
                    "storage.state_dir": str(site.state_dir),
                }
                if not isinstance(self._task, Ledger):
                    keys["federate.start_weights"] = "same"
                sources = [keys]
            if node is not None:
                sources.append({"network.bootstrap": [node], "network.announce": []})
            site.config = site.next_config = combine_sources(*sources, case.settings)
            if site.number in (*case.relays, *case.later_relays):
                site.next_config = combine_sources(*sources, case.settings, {"network.relay": True})
                if site.number in case.relays:
                    site.config = site.next_config

    def _change_library(self) -> None:
        """Make the changes that the case asks for. They last, since it has a process of its own."""
        case = self._case
        if case.planted_wait:
            plant_idle_wait(case.planted_wait)
        if case.decides:
            last = self._sites[-1]
            troubled = [fault.round for fault in case.faults] or last.link.cut
            _let_decide(last, min(troubled, default=1))
        for fault in case.faults:
            if fault.kind in SLOW_JOBS:
                _slow_down_jobs(self._sites[fault.site], fault)

    def _set_links(self) -> None:
        foremost = max(site.round for site in self._sites)
        for site in self._sites:
            site.set_link_round(max(site.round, foremost - self._case.link_lag))

    def _set_firewalls(self) -> None:
        for pair in self._case.blocked:
            site, other = (self._sites[number] for number in pair.sites)
            is_blocked = pair.first <= site.round <= (pair.last or site.round)
            network.set_blocked(site.machine, other.machine, is_blocked)

    def _note_phase(self) -> None:
        self._set_links()
        self._set_firewalls()
        if self._partition:
            self._partition.note_round(max(site.round for site in self._sites))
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

    async def _watch(self) -> str:
        """Act as the users until the run is over; return what is wrong with a wait, if anything."""
        sites = self._sites
        until = self._case.longest_run + sum(fault.seconds for fault in self._due)
        while timeline.now < until:
            await trio.sleep(0.5)
            if all(site.final or site.is_gone for site in sites) or any(s.errors for s in sites):
                break
            if self._case.has_slow_links and self._transfers.has_moved_since(timeline.now - 0.5):
                self._waits.record_transfer()
            running = [site.id for site in sites if site.is_running]
            if (found := self._waits.check(running)) is not None:
                return ": ".join(found)
            self._waits.follow_advice(running)
            if self._case.is_attended:
                follow_advice_to_restart(sites, self._nursery)
        return ""


def _let_decide(site: Site, its_round: int) -> None:
    draw = seal_machine.deciders

    def deciders(members, round, previous):
        order = draw(members, round, previous)
        return sorted(order, key=lambda each: each != site.id) if round == its_round else order

    seal_machine.deciders = deciders


def _slow_down_jobs(site: Site, fault: Fault) -> None:
    name = SLOW_JOBS[fault.kind]
    method = getattr(RoundMerger, name)

    async def work_slowly(merger, job, *arguments):
        is_due = fault.round <= job.round <= (fault.last_round or job.round)
        if is_due and PROCESS.get().ip == site.machine.ip:
            site.suffered.append((fault, job.round))
            await trio.sleep(fault.seconds)
        return await method(merger, job, *arguments)

    setattr(RoundMerger, name, work_slowly)


def load_program(case: Case) -> Callable[[Site], Program]:
    """Return the class of a case's program, and import torch only if that needs it."""
    if case.program == "rounds":
        return ArrayProgram
    if case.program.endswith(" rate"):
        from tests.virtual.stalling_loop import StallingLoop

        return StallingLoop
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
