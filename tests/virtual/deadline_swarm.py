"""Runs a case with slow links, and checks what a deadline promises."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import trio

from p2pfl_torrent import RoundFinished
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.round.arithmetic_faults import OTHER_RESULT
from p2pfl_torrent.core.seals.succession import grace_seconds
from p2pfl_torrent.core.user_events import ChunkReceived
from tests.virtual.cases import Case, Outcome
from tests.virtual.deadline_cases import (
    FINAL_MODELS_DIFFER,
    FORKS,
    NOBODY_LOST,
    ONE_MODEL,
    OTHER_START,
    ROUNDS,
    ROUNDS_TO_REUNITE,
    SLOW_FOR_GOOD,
    SLOW_LEAD,
    SPLIT_ROUNDS,
    TIMELY_COUNT,
)
from tests.virtual.deadline_site import DeadlineSite, Exchange
from tests.virtual.ledger import TENSORS, Ledger, Weights, samples_of
from tests.virtual.transfers import Transfers
from tests.virtual.world import network, timeline

GRACE = 3.0  # seconds after the deadline in which no weights move
GRACE_WITH_LAYERS = 5.0  # a peer may wait four seconds for a neighbour's merge
LONGEST_RUN = 900.0  # seconds
SLOW_MACHINE = 1.6  # times the shortest training; ``draw_slowdowns`` leaves a gap there
LEAST_SHARE = 1e-3  # of a training; any less is a codec's rounding


class Decisions(logging.Handler):
    """Collects from now on what the peers sign and take in the mode reduce, and why."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        logger = logging.getLogger("p2pfl_torrent.drivers.exchange_driver")
        logger.setLevel(logging.DEBUG)
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(f"{timeline.now:8.3f} {record.getMessage()}")


class DeadlineSwarm:
    """The sites of a case, with their files in the working directory."""

    def __init__(self, case: Case) -> None:
        count = len(case.trainings)
        self._case = case
        self._ledger = Ledger(count, case.rounds, case.values, case.momentum)
        self._sites = [DeadlineSite(number, case, self._ledger) for number in range(count)]
        for site in self._sites:
            site.others = [other for other in self._sites if other is not site]
        self._exemptions: dict[str, str] = {}
        self._decisions = Decisions()
        self._transfers = Transfers({site.ip: site.id for site in self._sites})

    async def run(self) -> Outcome:
        """Run until all sites have left."""
        addresses: list[str] = []
        with trio.move_on_after(LONGEST_RUN) as limit:
            async with trio.open_nursery() as nursery:
                for site in self._sites:
                    addresses.append(await nursery.start(site.run, addresses[:1]))
                    await trio.sleep(0.2)
        problems = ["the run has not ended"] if limit.cancelled_caught else list(self._problems())
        return Outcome(
            problems=problems,
            missed=[],
            log=self._log(),
            seconds=timeline.now,
            cpu_seconds=time.process_time(),
            trace=network.trace.hexdigest()[:16],
            exemptions=self._exemptions,
            figures={SPLIT_ROUNDS: self._count_split_rounds(), **self._count_forks()},
        )

    def _count_split_rounds(self) -> int:
        """Count the rounds that sites with fast links and machines end with several models."""
        case = self._case
        slow_links = {link.site for link in case.slow_links}
        models = defaultdict(set)
        for site in self._sites:
            is_quick = case.trainings[site.number] < SLOW_MACHINE * min(case.trainings)
            for call in site.exchanges if is_quick and site.number not in slow_links else ():
                models[call.report.next_round].add(_to_bytes(call.average))
        return sum(len(each) > 1 for each in models.values())

    def _count_forks(self) -> dict[str, int]:
        """Count the rounds, and those whose averages differ between any two sites."""
        models = defaultdict(set)
        for site in self._sites:
            for call in site.exchanges:
                if call.report.counted:
                    models[call.report.round].add(call.report.model_hash)
        return {ROUNDS: len(models), FORKS: sum(len(each) > 1 for each in models.values())}

    def _problems(self) -> Iterator[str]:
        yield from self._check_one_model()
        yield from self._check_lost_sites()
        yield from self._check_final_model()
        for site in self._sites:
            for message in site.warnings(OTHER_RESULT):
                yield f"{site.name} reports a fault: {message}"
            for call in site.exchanges:
                for problem in (*self._check_return(site, call), *self._check_counted(site, call)):
                    yield f"{site.name} in round {call.report.round}: {problem}"

    def _check_one_model(self) -> Iterator[str]:
        """From the third round that has begun with fast links on, all sites have one model."""
        fast_since = max(site.fast_since for site in self._sites)
        calls = defaultdict(list)
        for site in self._sites:
            for call in site.exchanges:
                calls[call.report.next_round - 1].append(call)
        fast = [n for n in sorted(calls) if min(call.began_at for call in calls[n]) > fast_since]
        if len(fast) < ROUNDS_TO_REUNITE:
            is_for_good = any(link.last is None for link in self._case.slow_links)
            self._exemptions[ONE_MODEL] = SLOW_FOR_GOOD if is_for_good else "a link recovered late"
        for round in fast[ROUNDS_TO_REUNITE - 1 :]:
            models = {_to_bytes(call.average) for call in calls[round]}
            if len(models) > 1:
                yield f"round {round} has ended with {len(models)} models"

    def _check_lost_sites(self) -> Iterator[str]:
        """Only a site with a slow link may be lost. It gets the final model, or a warning."""
        common = {_to_bytes(site.final) for site in self._sites if not site.is_lost}
        for site in self._sites:
            if not site.is_lost:
                continue
            self._exemptions[NOBODY_LOST] = "a slow site has ended a round alone"
            if not site.fast_since:
                yield f"{site.name} is lost, although its link was never slow"
            if _to_bytes(site.final) not in common and not site.warnings(FINAL_MODEL):
                yield f"{site.name} is lost, and has left without a warning about its model"

    def _check_final_model(self) -> Iterator[str]:
        """All sites that are not lost leave with one model, however slow their links are."""
        holders = defaultdict(list)
        for site in self._sites:
            if not site.is_lost:
                holders[_to_bytes(site.final)].append(site.name)
        if len(holders) > 1:
            yield f"{FINAL_MODELS_DIFFER}: {' | '.join(map(' '.join, holders.values()))}"

    def _check_return(self, site: DeadlineSite, call: Exchange) -> Iterator[str]:
        """After its deadline, a call goes on only while weights move."""
        due = max(call.began_at, site.deadline_of(call.report.round))
        allowed = GRACE_WITH_LAYERS if site.layout.compression.is_layered else GRACE
        # The decider may be slow, and its successor then waits for it.
        allowed += grace_seconds(self._case.settings["bittorrent.timeout"])
        lanes = ()
        if any(link.site == site.number for link in self._case.slow_links):
            lanes = site.lanes  # it must wait for the common model, whatever else fills its link
            # On a full link, even the requests for the others' model take long.
            allowed += min(self._case.settings["bittorrent.timeout"], call.report.download_seconds)
        if (idle := sum(self._transfers.pauses(due, call.ended_at, lanes))) > allowed:
            yield f"exchange has idled for {idle:.1f} s after its deadline"

    def _check_counted(self, site: DeadlineSite, call: Exchange) -> Iterator[str]:
        """The model has all chunks that came in time, and those that the report lists."""
        by_id = {each.id: each for each in self._sites}
        for entry in call.report.owners:
            owner = by_id[entry.owner]
            round = entry.trained_round
            trained = [
                each.trained_round for each in owner.exchanges if each.trained_round <= round
            ]
            if not trained:  # a site with a slow link may join after this round
                if entry.chunks:
                    yield f"{owner.name} has not trained yet, but its chunks are reported"
                continue
            counted = self._chunks_with(site, call, owner.number, trained[-1])
            reported = entry.chunks if entry.merged else 0
            # An older training may also have come with the weights that the merge began from.
            is_new = trained[-1] == call.report.round
            if owner is site and call.report.untouched == entry.total:
                is_new = False  # without any average, the call returns the site's own weights
            possible = counted | self._chunks_too_coarse(site, call, owner.number, trained[-1])
            if len(possible) < reported or (is_new and len(counted) > reported):
                yield f"{len(counted)} chunks of {owner.name} have counted, {reported} are reported"
            if entry.status == "dropped":
                continue
            if site.led.get(round) and site.was_slow_in(call):
                self._exemptions[TIMELY_COUNT] = SLOW_LEAD  # its average may not get through
                continue
            lost = _timely_chunks(site, call, owner.id, round) - possible
            if lost and _have_one_start(site, owner, round):
                yield f"{len(lost)} timely chunks of {owner.name} were discarded"
            elif lost:
                self._exemptions[TIMELY_COUNT] = OTHER_START

    def _chunks_with(self, site: DeadlineSite, call: Exchange, owner: int, round: int) -> set[int]:
        """Return the chunks in which a call's average has some of a training."""
        return set(self._shares(site, call, owner, round))

    def _chunks_too_coarse(
        self, site: DeadlineSite, call: Exchange, owner: int, round: int
    ) -> set[int]:
        """Return the chunks of layers whose rounding may have turned a training's share into 0.

        That takes a share of less than half of the least one that the chunk shows.
        """
        numbers = range(len(self._sites))
        share = samples_of(owner) / sum(map(samples_of, numbers))
        shown = defaultdict(list)
        for number in numbers:
            for chunk, each in self._shares(site, call, number, round).items():
                shown[chunk].append(each)
        rounded = (chunk for chunk in shown if (call.report.round, chunk) in site.rounded)
        return {chunk for chunk in rounded if share < min(shown[chunk]) / 2}

    def _shares(
        self, site: DeadlineSite, call: Exchange, owner: int, round: int
    ) -> dict[int, float]:
        """Return the share of a training in each chunk of a call's average that has any."""
        zeros = {name: np.zeros(self._case.values) for name in TENSORS}
        change = self._ledger.train(zeros, owner, round)
        found = {}
        for chunk in site.layout.chunks:
            trained = np.concatenate(site.layout.slices(change, chunk.index))
            merged = np.concatenate(site.layout.slices(call.average, chunk.index))
            if merged @ trained > LEAST_SHARE * (trained @ trained):
                found[chunk.index] = merged @ trained / (trained @ trained)
        return found

    def _log(self) -> list[str]:
        events = (
            f"{when:8.3f} {site.name} {_describe(event)}"
            for site in self._sites
            for when, event in site.history
        )
        text = "\n".join([*events, *self._decisions.lines])
        for site in self._sites:
            text = text.replace(site.id, site.name)
        return sorted(text.splitlines())


def _to_bytes(model: Weights) -> bytes:
    return b"".join(model[name].tobytes() for name in TENSORS)


def _have_one_start(one: DeadlineSite, other: DeadlineSite, round: int) -> bool:
    """Whether two sites have begun a round with the same model. After a fork, they have not."""
    reports = (call.report for site in (one, other) for call in site.exchanges)
    return len({each.model_hash for each in reports if each.next_round == round}) <= 1


def _timely_chunks(site: DeadlineSite, call: Exchange, owner: str, round: int) -> set[int]:
    """Return the chunks of an update that a site had in time, as the decider or their lead."""
    closed_at = call.began_at + call.report.exchange_seconds
    if not site.led:
        is_open = round in site.decided and round == call.report.round
        until = min(closed_at, site.deadline_of(round)) if is_open else 0.0
        return _received(site, owner, round, until)
    until = min(closed_at, site.collecting_end(round))
    led = site.led.get(round, set())
    if owner == site.id:  # a stand-in does without the lead's update if that does not arrive
        is_timely = call.trained_round == round and call.began_at < until
        return led - site.replaced.get(round, set()) if is_timely else set()
    return led & _received(site, owner, round, until)


def _received(site: DeadlineSite, owner: str, round: int, until: float) -> set[int]:
    timely = (e for when, e in site.history if isinstance(e, ChunkReceived) and when < until)
    return {event.chunk for event in timely if (event.owner, event.round) == (owner, round)}


def _describe(event: object) -> str:
    if not isinstance(event, RoundFinished):
        return str(event)
    report = event.report
    owners = " ".join(f"{o.owner}:{o.status}" for o in report.owners)
    return (
        f"ROUND {report.round}: {report.closed_by}, model {report.model_hash[:8]}, "
        f"download {report.download_seconds:.1f} s, {owners}"
    )
