"""Describes a run in sentences: a headline, and everything else that is notable."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import chain, islice
from statistics import median

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_account import Outcome, RoundAccount
from p2pfl_torrent.runlog.fleet_files import SERVER, describe_congestion
from p2pfl_torrent.runlog.history.run_history import average_kind, count_models, score
from p2pfl_torrent.runlog.page.arrival_plot import describe_importance
from p2pfl_torrent.runlog.page.link_findings import describe_links, describe_slowest_uplink
from p2pfl_torrent.runlog.page.round_attendance import describe_attendance, round_attendance
from p2pfl_torrent.runlog.page.run_figures import arrived_in_run
from p2pfl_torrent.runlog.page.run_summary import PeerSummary, RunSummary
from p2pfl_torrent.runlog.page.score_direction import direction
from p2pfl_torrent.runlog.page.site_findings import describe_holdups, where_logged
from p2pfl_torrent.runlog.page.site_warnings import POOR_MODEL, describe_warnings
from p2pfl_torrent.runlog.page.slow_links import slow_links
from p2pfl_torrent.runlog.page.slow_machines import describe_slow_machines
from p2pfl_torrent.wording import (
    ALONE,
    LATE,
    NO_PRIVACY,
    ROUNDED_TO_ZERO,
    VALUES_CUT,
    change,
    counted,
    describe_depths,
    describe_privacy_loss,
    describe_rounds,
    describe_unscored,
    describe_unsummed,
    describe_weak_links,
    duration,
    in_rounds,
    named,
    printable,
    score_title,
    size,
    some_of,
    sorted_names,
)

MAX_SENTENCES = 5  # most peers with a sentence each; more are summarised
MAX_FINDINGS = 5
LAST_MERGES = 3  # over which a site's scores are compared
FAR_WORSE = {1: 0.2, -1: 1.0}  # by direction: a score loses a fifth, or an error doubles
LEAST_WAIT = 0.1  # seconds; a round that has ended sooner has not waited for a site

ALL_COMPLETE = "all complete"

MODE_TEXTS = {
    "swarm": "each peer fetched the others' updates and averaged them",
    "reduce": "each chunk's lead averaged it for all, and the peers fetched these averages",
    "neighbour": "each peer averaged with its neighbours only, so it has a model of its own",
    "fragment": "each peer averaged random chunks of its neighbours, so it has a model of its own",
}


def headline(run: RunSummary) -> str:
    """Describe the run in one sentence."""
    peers = counted(run.num_members, "peer")
    if not run.reports():
        return (
            "No round was finished." if run.lacks_logs else f"{peers}, and no round was finished."
        )
    accounts = round_attendance(run)
    which = counted(len(accounts), "round")
    if len(accounts) < run.total_rounds:
        which = f"{len(accounts)} of {run.total_rounds} rounds"
    lacking = describe_attendance(run, accounts)
    complete = _completeness(run, accounts)
    is_explained = lacking and (complete == ALL_COMPLETE or _lacks_only_the_dead(run, accounts))
    parts = [f"{which} by {peers}", *([] if is_explained else [complete])]
    if lossy := _lossy_rounds(run):
        parts.append(f"with a lossy average in {counted(len(lossy), 'round')}")
    return f"{', '.join(parts)}{lacking and f': {lacking}'}."


def findings(run: RunSummary) -> tuple[list[str], list[str]]:
    """Divide ``highlights`` into the few that matter most, in that order, and the details.

    The result comes first. Each topic gets one sentence, so that none hides the others.
    """
    topics = [(rank, list(sentences)) for rank, sentences in _topics(run)]
    ranked = sorted((rank, sentences[0]) for rank, sentences in topics if rank and sentences)
    main = [*(sentence for _, sentence in ranked[:MAX_FINDINGS]), *_simulation(run)]
    return main, [each for _, sentences in topics for each in sentences if each not in main]


def highlights(run: RunSummary) -> list[str]:
    """Return a sentence for each notable fact, ordered by topic."""
    return [sentence for _, sentences in _topics(run) for sentence in sentences]


def _topics(run: RunSummary) -> list[tuple[int, Iterable[str]]]:
    """Return the sentences of each topic, with its rank among the findings; 0 for details.

    A link that has cut rounds short ranks before the missing and late updates that it explains.
    """
    links = slow_links(run)
    accounts = round_attendance(run)
    return [
        (0, _simulation(run)),
        (1, _learning(run)),
        (4, (each for name in _score_names(run) for each in _harmed_sites(run, name))),
        (2, _models(run)),
        (3, _weak_links(run)),
        (0, _earlier_models(run)),
        (7, islice(describe_warnings(run, POOR_MODEL), MAX_SENTENCES)),
        (0, chain(_mode(run), _depths(run))),
        (11, filter(None, [describe_importance(run)])),
        (0, _why_lossy(run)),
        (15, _privacy(run)),
        (5, _secure_sums(run)),
        (0 if links else 17, describe_slowest_uplink(run, links)),
        (10 if any(link.cut_rounds for link in links) else 17, describe_links(run, links)),
        (0, chain(filter(None, [describe_congestion([run.congestion])]), _relayed(run))),
        (12, _missed(run, accounts, {link.peer for link in links})),
        (13, islice(describe_slow_machines(run), MAX_SENTENCES)),
        (14, _late(run, accounts)),
        (8, _ends(run)),
        (9, describe_holdups(run)),
        (16, _restarts(run)),
        (0, _faults(run)),
        (18, _not_emulated(run)),
        (6, _attacks(run)),
        (0, _log(run)),
    ]


def _simulation(run: RunSummary) -> Iterator[str]:
    if run.simulated_time:
        yield run.simulated_time
    if run.training == SERVER:
        yield (
            "This swarm has supplied the scores and training times for --server, on links without "
            "limits. The server's own times and bytes are in the report on the sweep."
        )


def _completeness(run: RunSummary, accounts: Sequence[RoundAccount]) -> str:
    whole = arrived_in_run(run)
    if whole in (None, 1) and (unknown := [each.round for each in accounts if not each.is_known]):
        return f"with no record of whose updates counted {in_rounds(unknown)}"
    if not whole:
        return "with the exchange switched off" if run.trains_alone else "none of them together"
    if whole == 1:
        return ALL_COMPLETE
    return f"{min(whole, 0.999):.1%} of the updates' bytes arrived in time"


def _lacks_only_the_dead(run: RunSummary, accounts: Sequence[RoundAccount]) -> bool:
    """Whether updates were incomplete, but only because their owners had died."""
    gaps = [(each.lacking | each.sites(Outcome.IN_PART), each.round) for each in accounts]
    # A peer can finish a round, and die before its update has spread.
    is_explained = all(sites <= run.dead_in(round + 1) for sites, round in gaps)
    return is_explained and any(sites for sites, _ in gaps)


def _mode(run: RunSummary) -> Iterator[str]:
    """Explain the mode, and count the averages that nobody has checked."""
    if run.trains_alone:
        return
    if run.choice:
        yield run.choice
    if run.mode in MODE_TEXTS:
        groups = " Each group averaged first, and delegates combined the groups' averages."
        yield f"Mode {run.mode}: {MODE_TEXTS[run.mode]}.{groups if run.has_groups else ''}"
    if any(peer.is_sampled for peer in run.peers.values()):
        yield "Only the members that were drawn for a round have counted in it (federate.sample)."
    unconfirmed = {
        number: count
        for number, by_peer in run.reports()
        if (count := max(report.unconfirmed for report in by_peer.values()))
    }
    if unconfirmed:
        averages = counted(sum(unconfirmed.values()), "average")
        yield f"No second member checked {averages} {in_rounds(unconfirmed)}."


def _lossy_rounds(run: RunSummary) -> list[int]:
    return [n for n, by_peer in run.reports() if any(r.is_exact is False for r in by_peer.values())]


def _depths(run: RunSummary) -> Iterator[str]:
    """Say in which rounds the average was exact, and how much of the updates has counted."""
    kinds = {number: average_kind(by_peer.values()) for number, by_peer in run.reports()}
    found = [kind for kind in ("lossy", "partial", "exact") if kind in kinds.values()]
    rounds = {kind: [number for number in kinds if kinds[number] == kind] for kind in found}
    parts = [
        f"{kind} {in_rounds(numbers) if len(rounds) > 1 else 'in every round'}"
        for kind, numbers in rounds.items()
    ]
    if parts:
        note = " A partial average lacks some updates or chunks." if "partial" in rounds else ""
        yield f"The average was {', and '.join(parts)}.{note}"
    if depths := [depth for each in run.depths().values() for depth in each.values()]:
        yield f"Progressive {describe_depths(depths)}."


def _why_lossy(run: RunSummary) -> Iterator[str]:
    """Give the logged reason for the last lossy round, and the setting for exact rounds."""
    if not (lossy := _lossy_rounds(run)):
        return
    reasons = (
        f"Round {made.round} was lossy because {made.reason}. "
        for peer in run.peers.values()
        for made in peer.choices
        if (made.round, made.subject) == (lossy[-1], "averages") and "layer" in made.choice
    )
    yield f"{next(reasons, '')}For exact rounds, set chunk.compression: none."


def _not_emulated(run: RunSummary) -> Iterator[str]:
    if notes := [event.text for event in run.fleet_events if event.what == "limits"]:
        yield f"The testnet differed from its fleet. {' '.join(notes[: 2 * MAX_SENTENCES])}"


def _score_names(run: RunSummary) -> list[str]:
    names = sorted(run.score_names(), key=lambda name: "loss" in name.lower())
    return [name for name in names if name != "loss" or "accuracy" not in names]


def _learning(run: RunSummary) -> Iterator[str]:
    for what in (names := _score_names(run)):
        after = run.means(f"{what}_after")
        if not after:
            continue
        first, last = min(after), max(after)
        text = f"{score_title(what)}{where_logged(run)} was {after[first]:.3f} after round {first}"
        if last > first:
            text += f" and {after[last]:.3f} after round {last}"
        is_solo = all(report.solo for report in dict(run.reports())[last].values())
        before = None if is_solo else run.means(f"{what}_before").get(last)
        own = "its own model" if run.lacks_logs and len(run.peers) == 1 else "the peers' own models"
        alone = "" if before is None else f"; {own} had {before:.3f} before that merge"
        yield f"{text}{alone}.{_score_range(run, what, last)}"
    if not names and (losses := run.means("loss_before")):
        yield f"The training loss{where_logged(run)} was {_first_and_last(losses)}."
    for what in run.shared_names():
        means = run.means(f"{what}_shared")
        yield f"The members' shared {what} was {_first_and_last(means)}."
    if (final := run.last_report) is not None and final.best_round is not None:
        yield f"The best model is that of round {final.best_round}, by federate.best_metric."
        if lacking := [run.name_of(site) for site in final.best_round_lacks]:
            yield describe_unscored(final.best_round, lacking)


def _score_range(run: RunSummary, what: str, round: int) -> str:
    """Name the sites with the lowest and the highest score after a round, if these differ."""
    scores = sorted(
        (value, label)
        for label, report in run.scored_in(round).items()
        if (value := score(report, f"{what}_after")) is not None and not math.isnan(value)
    )
    if len({f"{value:.3f}" for value, _ in scores}) < 2:
        return ""
    lowest, *_, highest = (f"{value:.3f} at {label}" for value, label in scores)
    return f" The last scores range from {lowest} to {highest}."


def _first_and_last(means: Mapping[int, float]) -> str:
    return " and ".join(f"{means[n]:.3f} in round {n}" for n in sorted({min(means), max(means)}))


def _harmed_sites(run: RunSummary, what: str) -> Iterator[str]:
    """Name the sites whose score the last merges made far worse, which the mean would hide."""
    sign, harmed, others = direction(what), list[str](), list[str]()
    for label, peer in run.peers.items():
        both = [(r.scores("before"), r.scores("after")) for r in peer.reports.values()]
        pairs = [(own[what], merged[what]) for own, merged in both if what in own.keys() & merged]
        if sign and pairs:
            before, after = map(median, zip(*pairs[-LAST_MERGES:], strict=True))
            is_harmed = sign * (before - after) > FAR_WORSE[sign] * abs(before)
            (harmed if is_harmed else others).append(f"{label} ({change(before, after)})")
    if harmed:
        rest = f", unlike at {some_of(others)}" if others else ""
        yield (
            f"The last merges made {what} far worse at {some_of(harmed)}{rest}. The sites' data "
            "may simply differ, but check that all code their labels and inputs alike."
        )


def _models(run: RunSummary) -> Iterator[str]:
    last, finals = run.finishers()
    hashes = {final.model_hash for final in finals.values()}
    count = len(finals)
    if count > 1 and len(hashes) == 1:
        if run.lacks_logs:
            yield f"The {count} peers whose logs reach round {last} hold the same model."
        elif count == len(run.peers):
            yield f"All {count} peers hold the same model after round {last}."
        else:
            yield f"All {count} peers that finished round {last} hold the same model."
    elif count > 1:
        yield f"After round {last} the peers hold {len(hashes)} different models."


def _weak_links(run: RunSummary) -> Iterator[str]:
    """Name the sites whose training has counted for less than it seems, as the peers did last."""
    from_other_model: Counter[PeerId] = Counter()
    cut_off: Counter[PeerId] = Counter()
    silent: Counter[PeerId] = Counter()
    advice = ""
    # A peer may lack the signatures of a slow site, so the highest count is the best.
    for event in filter(None, (peer.participation for peer in run.peers.values())):
        from_other_model |= Counter(event.from_other_model)
        cut_off |= Counter(event.cut_off)
        if 2 * len(event.silent) < len(event.counted):  # or that peer was cut off itself
            silent |= Counter(event.silent)
        advice = event.advice or advice
    for label in run.down:  # the kill has a sentence of its own
        del silent[PeerId(run.peers[label].peer)]
        del from_other_model[PeerId(run.peers[label].peer)]
    if losses := describe_weak_links(from_other_model, cut_off, silent, run.name_of):
        yield f"Some training may have been lost: {losses}. {printable(advice)}".rstrip()


def _earlier_models(run: RunSummary) -> Iterator[str]:
    """Name the rounds before the last that ended with different models."""
    counts = {n: len(count_models(by_peer.values())) for n, by_peer in run.reports()[:-1]}
    if run.has_common_model and (split := [number for number in counts if counts[number] > 1]):
        yield f"The peers ended with up to {max(counts.values())} models {in_rounds(split)}."


def _privacy(run: RunSummary) -> Iterator[str]:
    """State the largest privacy loss of any peer."""
    reports = (peer.last_report for peer in run.peers.values())
    losses = [report.privacy for report in reports if report and report.privacy]
    if losses:
        worst = max(losses, key=lambda loss: loss.epsilon)
        text = describe_privacy_loss(
            worst.updates, worst.epsilon, worst.record_epsilon, worst.delta
        )
        yield f"{text} {NO_PRIVACY}" if run.simulated_time else text


def _secure_sums(run: RunSummary) -> Iterator[str]:
    """Warn of members that were missing from sums, and of changes that were cut or lost."""
    reports = [report for peer in run.peers.values() for report in peer.reports.values()]
    if unsummed := dict.fromkeys(member for each in reports for member in each.unsummed):
        when = in_rounds(each.round for each in reports if each.unsummed)
        yield f"Warning: {when}, {describe_unsummed([run.name_of(peer) for peer in unsummed])}."
    cut = [(each.peer, each.round) for each in reports if each.values_cut]
    yield from _describe_rounds(run, cut, VALUES_CUT, "beyond federate.secure_range")
    rounded = [(each.peer, each.round) for each in reports if each.rounded_to_zero]
    yield from _describe_rounds(run, rounded, ROUNDED_TO_ZERO, "with most changes rounded to 0")


def _relayed(run: RunSummary) -> Iterator[str]:
    """State how much of the traffic went through relays, if any did."""
    totals = [samples[-1] for peer in run.peers.values() if (samples := list(peer.samples))]
    relayed = sum(last.relayed_down for last in totals)
    if relayed:
        # Only the relayed bytes include handshakes and gossip, which outweigh a tiny model.
        received = max(relayed, sum(last.bytes_down + last.control_down for last in totals))
        share = relayed / received
        yield f"{size(relayed)} went through relays, at most {share:.0%} of the traffic."


def _with_outcome(accounts: Sequence[RoundAccount], outcome: Outcome) -> list[tuple[str, int]]:
    return [(site, each.round) for each in accounts for site in each.sites(outcome)]


def _missed(run: RunSummary, accounts: Sequence[RoundAccount], slow: Set[str]) -> Iterator[str]:
    """Describe missing updates, and incomplete ones unless a slow link or a death explains them."""
    too_late = set(_with_outcome(accounts, Outcome.TOO_LATE))
    waits = {(site, each.round): wait for each in accounts for site, wait in each.awaited.items()}
    unawaited = {each for each in too_late & waits.keys() if waits[each] < LEAST_WAIT}
    longest = max((waits[each] for each in (too_late - unawaited) & waits.keys()), default=0)
    waited = f", although the others waited up to {duration(longest)}" if longest else ""
    in_part = _with_outcome(accounts, Outcome.IN_PART)
    in_part = [(site, n) for site, n in in_part if site not in slow | run.dead_in(n)]
    unusable = _with_outcome(accounts, Outcome.UNUSABLE)
    for seen, sentence, together in (
        (too_late - unawaited, "Nothing from {who} arrived in time {when}" + waited, "too late"),
        (unawaited, "{who} {was} not waited for {when}", "not waited for"),
        (in_part, "Only a part of what {who} sent arrived in time {when}", "cut short"),
        (unusable, "What {who} sent could not be averaged {when}", "not averaged"),
    ):
        yield from _describe_rounds(run, seen, sentence, together)


def _late(run: RunSummary, accounts: Sequence[RoundAccount]) -> Iterator[str]:
    sentence = "What {who} trained {when} counted in a later round, with less weight"
    later = _with_outcome(accounts, Outcome.LATER)
    yield from _describe_rounds(run, later, sentence, "counted late")
    peers = run.peers.values()
    late = [(p.peer, each.round) for each in accounts for p in peers if p.has_caught_up(each)]
    yield from _describe_rounds(run, late, LATE, "too late")
    alone = [(peer.peer, n) for peer in peers for n in peer.reports if peer.was_alone(n)]
    yield from _describe_rounds(run, alone, ALONE, "alone")


def _describe_rounds(
    run: RunSummary, seen: Iterable[tuple[str, int]], sentence: str, together: str
) -> Iterator[str]:
    """Yield one sentence for all peers with the same rounds, or a summary if there are too many.

    Args:
        seen: each PeerId and round in which it has happened.
        sentence: template of the sentence.
        together: what happened to the peers, for the summary.
    """
    rounds: defaultdict[str, set[int]] = defaultdict(set)
    for peer, number in seen:
        rounds[run.name_of(peer)].add(number)
    names = sorted_names(rounds)
    groups: defaultdict[frozenset[int], list[str]] = defaultdict(list)
    for name in names:
        groups[frozenset(rounds[name])].append(name)
    if len(groups) > MAX_SENTENCES:
        most = max(names, key=lambda name: len(rounds[name]))
        yield (
            f"{len(rounds)} peers were {together} in one round or more, most often "
            f"{most} ({counted(len(rounds[most]), 'round')})."
        )
    else:
        yield from (f"{describe_rounds(sentence, who, when)}." for when, who in groups.items())


def _ends(run: RunSummary) -> Iterator[str]:
    """Describe the peers that did not finish the run."""
    unended: list[PeerSummary] = []
    killed: defaultdict[int, list[str]] = defaultdict(list)
    left: defaultdict[tuple[int, str], list[str]] = defaultdict(list)
    for peer in run.peers.values():
        if not peer.peer and peer.sites.rows and not peer.stopped:
            yield f"{peer.label} has called agree, and has not joined yet."
        elif not peer.peer:
            why = f": {peer.stopped.rstrip('.')}" if peer.stopped else ""
            yield f"{peer.label} never joined{why}."
        elif not peer.stopped and peer.label in run.down:
            killed[run.ending_round(peer.label)].append(peer.label)
        elif not peer.stopped:
            unended.append(peer)
        elif peer.stopped != "finished":
            left[peer.round, peer.stopped.rstrip(".")].append(peer.label)
    for number, labels in sorted(killed.items()):
        yield describe_rounds("{who} {was} killed {when} and not started again.", labels, [number])
    for (number, why), labels in left.items():
        yield f"{named(labels)} left in round {number}: {why}."
    if running := [peer.label for peer in unended if peer.is_running]:
        verb = "were" if len(running) > 1 else "was"
        yield f"{named(running)} {verb} still running when this report was written."
    if silent := [peer for peer in unended if not peer.is_running]:
        logs, ends = ("logs", "break") if len(silent) > 1 else ("log", "breaks")
        where = in_rounds(peer.round for peer in silent)
        yield f"The {logs} of {named([peer.label for peer in silent])} {ends} off {where}."


def _restarts(run: RunSummary) -> Iterator[str]:
    """Name the peers that were restarted, unless a testnet's faults explain that."""
    killed = {label for fault in run.faults if fault.what == "kill" for label in fault.peers}
    restarted = (label for label, peer in run.peers.items() if peer.was_restarted)
    if labels := [label for label in restarted if label not in killed]:
        yield f"{some_of(labels)} {'were' if len(labels) > 1 else 'was'} restarted."


def _faults(run: RunSummary) -> Iterator[str]:
    texts = []
    for fault in run.faults:
        seconds = (fault.ended or fault.began) - fault.began
        how_long = f" for {duration(seconds)}" if seconds >= 1 else ""
        texts.append(f"{named(fault.peers)} ({fault}{how_long})")
    if len(texts) > 2 * MAX_SENTENCES:
        kinds = Counter(map(str, run.faults))
        texts = [f"{kind} ({counted(number, 'time')})" for kind, number in kinds.most_common()]
    if texts:
        yield f"Faults: {', '.join(texts)}."


def _attacks(run: RunSummary) -> Iterator[str]:
    blocks_by_sender: Counter[str] = Counter()
    for peer in run.peers.values():
        blocks_by_sender.update(peer.altered_blocks)
    for sender, blocks in blocks_by_sender.most_common(MAX_SENTENCES):
        yield f"{counted(blocks, 'altered block')} from {run.name_of(sender)} rejected."


def _log(run: RunSummary) -> Iterator[str]:
    if run.unreadable_lines:
        lines = counted(run.unreadable_lines, "line")
        yield f"Skipped {lines} of the logs that could not be read."
    missed = sum(
        int(sample.missed) for peer in run.peers.values() for sample in list(peer.samples)[-1:]
    )
    if missed:
        yield f"{counted(missed, 'event')} could not be logged."
