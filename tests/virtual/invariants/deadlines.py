"""What a deadline promises."""

import math
from collections import defaultdict
from collections.abc import Iterator

import numpy as np

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.seals.succession import grace_seconds
from tests.virtual.deadline_cases import ROUNDS_TO_REUNITE
from tests.virtual.exchanges import Exchange
from tests.virtual.invariants.run import Run
from tests.virtual.ledger import samples_of
from tests.virtual.outcome_names import (
    LATE_CLOCK,
    ONE_MODEL,
    OTHER_START,
    SLOW_FOR_GOOD,
    SLOW_LEAD,
    TIMELY_COUNT,
)
from tests.virtual.sites import Site

GRACE = 3.0  # seconds after the deadline in which no weights move
GRACE_WITH_LAYERS = 5.0  # a peer may wait four seconds for a neighbour's merge
LEAST_SHARE = 1e-3  # of a training; any less is a codec's rounding
COLLECT_SHARE = 0.65  # the default


def one_model_again(run: Run) -> Iterator[str]:
    """From the third round that has begun with fast links on, all sites have one model."""
    if not _has_plain_deadline(run) or run.case.has_own_models:
        return
    fast_since = max(site.fast_since for site in run.sites)
    calls = defaultdict(list)
    for site in run.sites:
        for call in site.shared_exchanges:
            calls[call.report.next_round - 1].append(call)
    fast = [n for n in sorted(calls) if min(call.began_at for call in calls[n]) > fast_since]
    if len(fast) < ROUNDS_TO_REUNITE and run.case.has_slow_links:
        is_for_good = any(link.stays_cut or link.is_slow for link in run.case.links)
        run.exemptions[ONE_MODEL] = SLOW_FOR_GOOD if is_for_good else "a link recovered late"
    for round in fast[ROUNDS_TO_REUNITE - 1 :]:
        models = {call.average for call in calls[round]}
        if len(models) > 1:
            yield f"round {round} has ended with {len(models)} models"


def exchange_keeps_its_deadline(run: Run) -> Iterator[str]:
    if _has_plain_deadline(run):
        yield from run.check_exchanges(_check_return)


def timely_chunks_count(run: Run) -> Iterator[str]:
    if run.case.task == "ledger from zero":  # other models do not show single chunks
        yield from run.check_exchanges(_check_counted)


def _has_plain_deadline(run: Run) -> bool:
    """Whether a deadline ends each call of ``exchange``, which no fault has held up."""
    has_overlap = run.case.settings.get("federate.overlap")
    return math.isfinite(run.case.deadline) and not (run.has_faults or has_overlap)


def _check_return(run: Run, site: Site, call: Exchange) -> Iterator[str]:
    """After its deadline, a call goes on only while weights move."""
    round = call.report.round
    due = max(call.began_at, _deadline_of(site, round), _end_of_wait_for_enough(site, round))
    allowed = GRACE_WITH_LAYERS if site.peer.member.layout.compression.is_layered else GRACE
    # The decider may be slow, and its successor then waits for it.
    allowed += grace_seconds(run.case.deadline)
    lanes = ()
    if not site.link.is_healthy:
        # It must wait for the common model, whatever else fills its link.
        lanes = site.machine.host.up, site.machine.host.down
        # On a full link, even the requests for the others' model take long.
        allowed += min(run.case.deadline, call.report.download_seconds)
    slow = [each.machine.host for each in run.sites if not each.link.is_healthy]
    if 2 * len(slow) > len(run.sites):
        # A minority seals no round by itself, so it must wait for what is queued on slow links.
        lanes += tuple(lane for host in slow for lane in (host.up, host.down))
    if (idle := sum(run.transfers.pauses(due, call.ended_at, lanes))) > allowed:
        yield f"exchange has idled for {idle:.1f} s after its deadline"


def _check_counted(run: Run, site: Site, call: Exchange) -> Iterator[str]:
    """The model has all chunks that came in time, and those that the report lists."""
    for entry in call.report.owners:
        owner = run.site_with(entry.owner)
        round = entry.trained_round
        trained = [each for each in _offered_rounds(owner, entry.owner) if each <= round]
        if not trained:  # a site with a slow link may join after this round
            if entry.chunks:
                yield f"{owner.name} has not trained yet, but its chunks are reported"
            continue
        counted = _chunks_with(run, site, call, owner.number, trained[-1])
        reported = entry.chunks if entry.merged else 0
        # An older training may also have come with the weights that the merge began from.
        is_new = trained[-1] == call.report.round
        if owner is site and call.report.untouched == entry.total:
            is_new = False  # without any average, the call returns the site's own weights
        possible = counted | _chunks_too_coarse(run, site, call, owner.number, trained[-1])
        # Two keys of a site that have trained one round have the same marks.
        of_site = sum(e.chunks for e in call.report.owners if e.merged and e.owner in owner.keys)
        if len(possible) < reported or (is_new and len(counted) > of_site):
            yield f"{len(counted)} chunks of {owner.name} have counted, {reported} are reported"
        if entry.status == "dropped":
            continue
        if site.route.led.get(round) and _was_slow_in(site, call):
            run.exemptions[TIMELY_COUNT] = SLOW_LEAD  # its average may not get through
            continue
        if site.route.led.get(round) and _collects_beyond_the_deadline(run, site, round):
            run.exemptions[TIMELY_COUNT] = LATE_CLOCK
            continue
        lost = _timely_chunks(site, call, entry.owner, round) - possible
        if lost and _have_one_start(site, owner, round):
            yield f"{len(lost)} timely chunks of {owner.name} were discarded"
        elif lost:
            run.exemptions[TIMELY_COUNT] = OTHER_START


def _offered_rounds(site: Site, key: str) -> list[int]:
    """Return the rounds that a site has trained under a key, except those that it ended alone."""
    alone = {call.training for call in site.exchanges if call.report.solo}
    return [each.round for each in site.trainings if each.key == key and each not in alone]


def _chunks_with(run: Run, site: Site, call: Exchange, owner: int, round: int) -> set[int]:
    """Return the chunks in which a call's average has some of a training."""
    return set(_shares(run, site, call, owner, round))


def _chunks_too_coarse(run: Run, site: Site, call: Exchange, owner: int, round: int) -> set[int]:
    """Return the chunks of layers whose rounding may have turned a training's share into 0.

    That takes a share of less than half of the least one that the chunk shows.
    """
    numbers = range(len(run.sites))
    share = samples_of(owner) / sum(map(samples_of, numbers))
    shown = defaultdict(list)
    for number in numbers:
        for chunk, each in _shares(run, site, call, number, round).items():
            shown[chunk].append(each)
    rounded = (chunk for chunk in shown if (call.report.round, chunk) in site.route.rounded)
    return {chunk for chunk in rounded if share < min(shown[chunk]) / 2}


def _shares(run: Run, site: Site, call: Exchange, owner: int, round: int) -> dict[int, float]:
    """Return the share of a training in each chunk of a call's average that has any."""
    change = run.task.change_of(owner, round)
    found = {}
    for chunk in site.peer.member.layout.chunks:
        trained = np.concatenate(site.peer.member.layout.slices(change, chunk.index))
        merged = np.concatenate(site.peer.member.layout.slices(call.average.weights, chunk.index))
        if merged @ trained > LEAST_SHARE * (trained @ trained):
            found[chunk.index] = merged @ trained / (trained @ trained)
    return found


def _have_one_start(one: Site, other: Site, round: int) -> bool:
    """Whether two sites have begun a round with the same model. After a fork, they have not."""
    logged = (event for site in (one, other) for _, event in site.history)
    begun = (event for event in logged if isinstance(event, events.RoundStarted))
    return len({event.model_hash for event in begun if event.round == round}) <= 1


def _timely_chunks(site: Site, call: Exchange, owner: str, round: int) -> set[int]:
    """Return the chunks of an update that a site had in time, as the decider or their lead."""
    closed_at = call.began_at + call.report.exchange_seconds
    if not site.route.led:
        is_open = round in site.route.decided and round == call.report.round
        until = min(closed_at, _deadline_of(site, round)) if is_open else 0.0
        return _received(site, owner, round, until)
    until = min(closed_at, _collecting_end(site, round))
    led = site.route.led.get(round, set())
    if owner in site.keys:  # a stand-in does without the lead's update if that does not arrive
        is_its_update = (call.training.key, call.training.round) == (owner, round)
        is_timely = is_its_update and call.began_at < until
        return led - site.route.replaced.get(round, set()) if is_timely else set()
    return led & _received(site, owner, round, until)


def _received(site: Site, owner: str, round: int, until: float) -> set[int]:
    timely = (e for when, e in site.history if isinstance(e, events.ChunkReceived) and when < until)
    return {event.chunk for event in timely if (event.owner, event.round) == (owner, round)}


def _deadline_of(site: Site, round: int) -> float:
    """Return a round's deadline, with its extension; infinite if it had none."""
    announced = site.events(events.DeadlineSet)
    deadlines = (when + each.in_seconds for when, each in announced if each.round == round)
    return max(deadlines, default=math.inf)


def _end_of_wait_for_enough(site: Site, round: int) -> float:
    """Return the printed end of a wait with too few members, which no deadline ends; else 0."""
    waits = [(when, each) for when, each in site.events(events.WaitingForAbsent) if each.end_file]
    return max((when + each.in_seconds for when, each in waits if each.round == round), default=0)


def _collecting_end(site: Site, round: int) -> float:
    """Return until when a site collects a round's updates as a lead."""
    announced = site.events(events.DeadlineSet)
    opened_at = min((when for when, each in announced if each.round == round), default=math.inf)
    return opened_at + COLLECT_SHARE * site.case.deadline


def _collects_beyond_the_deadline(run: Run, site: Site, round: int) -> bool:
    """Whether a decider's slow link has let a lead's clock begin so late that no seal can wait."""
    deciders = (each for each in run.sites if round in each.route.decided)
    slow = (each for each in deciders if not each.link.is_healthy)
    return any(_deadline_of(each, round) < _collecting_end(site, round) for each in slow)


def _was_slow_in(site: Site, call: Exchange) -> bool:
    """Return whether a site's link was slow between the round's first chunk and its end."""
    chunks = site.events(events.ChunkReceived)
    arrivals = [when for when, each in chunks if each.round == call.report.round]
    return site.slow_since < call.ended_at and min([call.began_at, *arrivals]) < site.fast_since
