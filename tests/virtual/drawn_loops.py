"""Runs drawn loops with ``site.sync()`` on virtual time, and checks what each call returns.

``python -m tests.virtual.drawn_loops 0 200`` runs the seeds from 0 to 199.
"""

import gc
import math
import os
import random
import shutil
import sys
import warnings
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec
import trio

from tests.virtual import threads, world
from tests.virtual.fork_server import CPU_LIMIT, answer, open_server, requests, run_in_fork
from tests.virtual.network import Machine
from tests.virtual.timeline import PROCESS, Process

PORT = 4001
LONGEST_RUN = 3000  # seconds
LONG_TEST = 90  # seconds in which one site scores the final model; longer than an exchange may take
SETTINGS = {
    "defaults": {},
    "overlap": {"federate__overlap": True},
    "secure sums": {"federate__secure_sums": True},
    "short rounds": {"federate__min_work": 0.3},
    "sampling": {"federate__sample": 2},
    "deadline": {"deadline": 30},
}
AFTER_KILLS = (
    "site.mean has the scores of only",
    "site.mean returns NaN",
    "The swarm's last round is over, so",
    "does not answer",
    "is a stored result",
    "which had been away",
    "the average lacks members that were not running",
    "The last round lacks",
    "this site has lost its training of round",
    "came too late for the average",
    "so it lacks the training of steps",
    "a secure sum needs",
    "The other sites have finished the run",
)
"""Warnings that are true if a site was away."""
OF_SETTINGS = ("To protect it better, add members", "has over half of all samples")
"""Warnings that are true of some drawn settings."""


@dataclass(frozen=True)
class Loop:
    """A site's program.

    Attributes:
        estimate: the steps that it states for an epoch.
        lengths: the steps that each epoch has.
        resumes: what it passes as ``steps_done``: its "epochs" times the estimate, its own "count"
            after an epoch, that count after any "step", or "nothing".
        kills: for each, the epoch after whose beginning it comes, and after how many seconds.
    """

    estimate: int
    lengths: tuple[int, ...]
    step_seconds: float
    resumes: str
    kills: tuple[tuple[int, float], ...]


@dataclass(frozen=True)
class Draw:
    """A run."""

    settings: str
    epochs: int
    rounds: int
    loops: tuple[Loop, ...]


def draw(seed):
    rng = random.Random(seed)
    settings = rng.choice([*SETTINGS, *["defaults"] * 5])
    sites = rng.randint(3 if settings in ("secure sums", "sampling") else 2, 4)
    epochs = rng.randint(2, 5)
    rounds = epochs if settings == "secure sums" else rng.randint(epochs, 3 * epochs)
    shortest = 12 if settings == "short rounds" else 3
    loops = []
    for _ in range(sites):
        estimate = rng.randint(shortest, shortest + 8)
        changes = rng.choices([0, 0, -1, 1, -estimate // 2, estimate - 1], k=epochs)
        seconds = rng.uniform(0.1, 1)
        kills = sorted(
            (rng.randrange(epochs), rng.uniform(0, (estimate + 3) * seconds + 1))
            for _ in range(rng.choice([0, 0, 1, 1, 2]))
        )
        resumes = rng.choice(["epochs", "epochs", "count", "step", "nothing"])
        lengths = tuple(estimate + change for change in changes)
        loops.append(Loop(estimate, lengths, seconds, resumes, tuple(kills)))
    return Draw(settings, epochs, rounds, tuple(loops))


@dataclass
class Call:
    """What a loop has had after a call of ``sync``.

    Attributes:
        epoch: by the loop's own count, from 0.
        is_in_step: whether the swarm had passed no more than one of the loop's epochs.
    """

    epoch: int
    model: float
    is_in_step: bool
    mean: float | None = None


@dataclass
class Site:
    """A site through all its restarts."""

    run: Draw
    number: int
    calls: list[Call] = field(default_factory=list)
    averages: set[float] = field(default_factory=set)
    warnings: list[str] = field(default_factory=list)
    kills: int = 0
    checkpoint: tuple = (0, 0, 0, None)  # epochs, the next epoch's steps, the count, the weights
    final: tuple[float, float] | None = None
    error: str = ""


_SITE: ContextVar[Site] = ContextVar("site")


def train(site, options, on_epoch):
    """The user's program."""
    import torch

    from p2pfl_torrent import attach

    run = site.run
    loop = run.loops[site.number]
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.constant_(model.weight, 2.0)
    first_epoch, first_step, count, weights = site.checkpoint
    if weights is not None:
        model.weight.data.copy_(weights)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def digest(model):
        return (model.weight.detach().double() * torch.tensor([1, 3, 9, 27])).sum().item()

    def keep(epoch, step):
        site.checkpoint = epoch, step, attached.steps_done, model.weight.detach().clone()

    attached = attach(
        model,
        num_samples=10 + site.number,
        total_steps=run.epochs * loop.estimate,
        epochs=run.epochs,
        sync=True,
        steps_done=first_epoch * loop.estimate if loop.resumes == "epochs" else count,
        epochs_done=first_epoch,
        evaluate=lambda model: {"digest": digest(model)},
        **options,
    )
    is_in_step = attached.steps_done - count < loop.estimate or not site.kills
    if loop.resumes == "epochs":
        is_in_step = attached.steps_done == first_epoch * loop.estimate
    is_in_step &= all(call.is_in_step for call in site.calls) and not attached.is_finished
    for epoch in range(first_epoch, run.epochs):
        threads.call(on_epoch, epoch, attached)
        for step in range(first_step if epoch == first_epoch else 0, loop.lengths[epoch]):
            threads.wait(trio.sleep, loop.step_seconds)
            optimizer.zero_grad()
            (
                model(torch.eye(4)) - torch.eye(4)[:, site.number, None] - 3
            ).square().mean().backward()
            optimizer.step()
            attached.step()
            site.averages |= _averages(attached.reports)
            if loop.resumes == "step":
                keep(epoch, step + 1)
            if run.settings == "short rounds" and site.number % 2 and attached.peer.is_due:
                break
        attached.sync()
        site.averages |= _averages(attached.reports)
        site.calls.append(call := Call(epoch, digest(model), is_in_step))
        threads.wait(trio.sleep, 2 * loop.step_seconds)
        call.mean = attached.mean(site.number + epoch)
        threads.wait(trio.sleep, loop.step_seconds)
        if loop.resumes != "nothing":
            keep(epoch + 1, 0)
    is_slow = site.number == 1 and run.settings != "deadline"
    threads.wait(trio.sleep, LONG_TEST * is_slow)
    final = digest(model), attached.mean(site.number)
    if run.settings == "deadline":  # a site that was killed needs another for the final model
        threads.wait(trio.sleep, LONG_TEST)
    attached.close()
    site.final = final


def _averages(reports):
    return {each.scores_after["digest"] for each in reports if each.scores_after}


async def run_site(site, ids, nursery):
    """Run a site's program, and start it again after each kill."""
    loop = site.run.loops[site.number]
    ip = f"198.18.{site.number}.1"
    state_dir = Path(f"state-{site.number}")
    world.network.add(Machine(ip, 1e6, 0.01))
    options = SETTINGS[site.run.settings] | {
        "address": f"/ip4/198.18.0.1/tcp/{PORT}/p2p/{ids[0]}" if site.number else None,
        "peers": len(site.run.loops),
        "rounds": site.run.rounds,
        "listen": f"/ip4/0.0.0.0/tcp/{PORT}",
        "state_dir": state_dir,
        "show_progress": False,
        "on_address": None,
    }
    if site.run.settings == "secure sums":
        options |= {"security__admission": "allowlist", "security__allow": ids}
    kills = list(loop.kills)

    async def main(process, ended):
        PROCESS.set(process)
        _SITE.set(site)
        try:
            await threads.Thread(partial(train, site, options, partial(on_epoch, ended))).run()
        except Exception as error:  # noqa: BLE001 - reported as a problem of the run
            site.error = repr(error)
        ended.set()

    def on_epoch(ended, epoch, attached):
        if kills and kills[0][0] <= epoch:
            context = unfrozen.copy()
            context.run(nursery.start_soon, kill_later, kills.pop(0)[1], attached, ended)

    async def kill_later(seconds, attached, ended):
        await trio.sleep(seconds)
        if not attached.is_finished:
            ended.set()

    unfrozen = copy_context()  # of no process, so a kill does not stop its tasks
    while True:
        process = Process(ip)
        ended = trio.Event()
        nursery.start_soon(main, process, ended)
        await ended.wait()
        if site.final or site.error:
            return
        process.is_frozen = True
        await trio.lowlevel.checkpoint()  # trio may have chosen some of its tasks already
        world.network.kill(process, is_silent=False)
        site.kills += 1
        _replace_by_copy(state_dir, f"dead-{site.number}-{site.kills}")
        await trio.sleep(world.timeline.rng.uniform(1, 20))


def _replace_by_copy(state_dir, new_name):
    """A killed process keeps its files open and locked here, so the next one gets copies."""
    shutil.copytree(state_dir.rename(new_name), state_dir)


def problems_of(run, sites):
    """Yield what is wrong with a run."""
    has_kills = any(site.kills for site in sites)
    is_awaited = run.settings not in ("deadline", "sampling") or not has_kills
    averages = set().union(*(site.averages for site in sites))
    for site in sites:
        name = f"site {site.number}"
        if site.error or site.final is None:
            yield f"{name} has not finished: {site.error}"
        for call in site.calls:
            if call.model not in averages | {each.final[0] for each in sites if each.final}:
                yield f"{name} has its own model after epoch {call.epoch}"
        for warning in site.warnings:
            is_true = has_kills and any(each in warning for each in AFTER_KILLS)
            if not (is_true or any(each in warning for each in OF_SETTINGS)):
                yield f"{name} is warned: {warning}"
    calls = [call for site in sites for call in site.calls if call.is_in_step]
    for epoch in range(run.epochs if is_awaited else 0):
        of_epoch = [call for call in calls if call.epoch == epoch]
        if len({call.model for call in of_epoch}) > 1:
            yield f"the sites have different models after epoch {epoch}"
        means = {call.mean for call in of_epoch if call.mean and not math.isnan(call.mean)}
        if len(means) > 1 or not (has_kills or means == {epoch + (len(sites) - 1) / 2}):
            yield f"the means after epoch {epoch} are {means}"
    finals = {site.final for site in sites if site.final}
    lacks_site = any(mean != (len(sites) - 1) / 2 for _, mean in finals)
    if len(finals) > 1 or (lacks_site and not (has_kills and run.settings == "deadline")):
        yield f"the sites end with {finals}"


async def _run_and_exit(seed):
    from p2pfl_torrent import P2PFLWarning
    from p2pfl_torrent.peer.peer_identity import identity_of

    warnings.simplefilter("always", P2PFLWarning)
    warnings.showwarning = lambda message, *_: _SITE.get().warnings.append(str(message))
    world.begin(seed)
    run = draw(seed)
    sites = [Site(run, number) for number in range(len(run.loops))]
    ids = [identity_of(Path(f"state-{site.number}")) for site in sites]
    async with trio.open_nursery() as nursery:
        for site in sites:
            nursery.start_soon(run_site, site, ids, nursery)
        while world.timeline.now < LONGEST_RUN:
            await trio.sleep(1)
            if all(site.final for site in sites) or any(site.error for site in sites):
                break
        answer({"problems": list(problems_of(run, sites)), "kills": sum(s.kills for s in sites)})
        os._exit(0)


def serve():
    lines = requests()
    world.install()
    import torch

    from p2pfl_torrent import attach  # noqa: F401 - once for all forks
    from p2pfl_torrent.core.round.arithmetic_check import check_arithmetic
    from p2pfl_torrent.peer import base_peer
    from p2pfl_torrent.peer.model.program_sensor import ProgramSensor
    from tests import arithmetic_once

    threads.install()
    arithmetic_once.install()
    check_arithmetic()
    base_peer.ProgramSensor = lambda: ProgramSensor(processor_seconds=lambda: 0.0)
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)]).step()  # imports its modules once for all forks
    gc.freeze()  # or each search of the heap would copy the memory of all imports
    for line in lines:
        if code := run_in_fork(partial(_run_and_exit, int(line)), CPU_LIMIT):
            answer({"problems": [f"the run has ended with exit code {code}"], "kills": 0})


def run_seeds(seeds):
    """Yield each seed's outcome: its ``problems``, and the number of ``kills``."""
    with open_server("tests.virtual.drawn_loops") as ask:
        for seed in seeds:
            yield msgspec.json.decode(ask(seed))


def main(first, end):
    failed = 0
    for seed, outcome in enumerate(run_seeds(range(first, end)), first):
        print(f"seed {seed}: {draw(seed).settings}, {outcome['kills']} kills", flush=True)
        for problem in outcome["problems"]:
            print(f"  {problem}", flush=True)
        failed += bool(outcome["problems"])
    print(f"{failed} of {end - first} seeds have failed")
    return failed > 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])) if sys.argv[1:] else serve())
