"""Describes a run in sentences: its outcome, its rounds, and everything else that is notable."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from statistics import fmean, median, median_low

from p2pfl_torrent import wording
from p2pfl_torrent.core.membership.site_table import FAULT_STATES
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_account import Outcome, RoundAccount
from p2pfl_torrent.core.run_length import is_unlimited
from p2pfl_torrent.runlog.history import conditions
from p2pfl_torrent.runlog.history.event_text import is_same_warning
from p2pfl_torrent.runlog.history.fleet import describe_congestion
from p2pfl_torrent.runlog.history.round_costs import phase_seconds
from p2pfl_torrent.runlog.history.round_history import direction
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.history.slow_links import (
    RECEIVED,
    describe_links,
    lost_seconds,
    slow_links,
)
from p2pfl_torrent.runlog.history.tables import CAUSES, round_accounts
from p2pfl_torrent.wording import counted, duration, in_rounds, named, printable, some_of

MAX_SENTENCES = 5  # most peers with a sentence each; more are summarised
MAX_FINDINGS = 5
MAX_GROUPS = 3  # most groups of rounds in the headline; of more, only the worst
LAST_MERGES = 3  # over which a site's scores are compared
FAR_WORSE = {1: 0.2, -1: 1.0}  # by direction: a score loses a fifth, or an error doubles
LEAST_WAIT = 0.1  # seconds; a round that has ended sooner has not waited for a site
LEAST_HOLDUP = 30.0  # seconds; a shorter wait for a site's fault is not worth a sentence
MIN_LINK_SHARE = 0.1  # of the rounds' time; a link that costs less is not in the first sentence
MIN_WAITING = 0.05  # of a round; less is not worth naming a site
MESSAGE_DELAY = 0.25  # seconds; a shorter wait is no sign of a slow site

NUMBERS = ("no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten")
POOR_MODEL = (
    "unlike statistics", "uncorrected", "outlier", "failed site", "trained outside",
    "copies of the weights", "unfrozen", "added",
)  # fmt: skip
"""The topics of the warnings that can explain a poor model."""

MODE_TEXTS = {
    "swarm": "each peer fetched the others' updates, and all averaged the same chunks",
    "independent": "each peer averaged what it had at its own deadline, so the models may differ",
    "reduce": "each chunk's lead averaged it for all, and the peers fetched these averages",
    "neighbour": "each peer averaged with its neighbours only, so it has a model of its own",
    "fragment": "each peer averaged random chunks of its neighbours, so it has a model of its own",
}


class Findings:
    """The sentences on a run, as far as it has come.

    Attributes:
        opening: who dropped out, the result, and what held the run up.
        headline: the rounds, and whose updates they lack.
        sentences: one for each notable fact, ordered by topic.
        main: the few of these that matter most, in that order. The result comes first, and each
            topic gets one sentence, so that none hides the others.
        usual_round: the shares of training, exchanging and waiting; empty without a round.
        warnings: each message that a site has logged, once.
    """

    def __init__(self, run: RunHistory) -> None:
        self._run = run
        self._rounds = run.rounds()
        self._final = run.final_round()
        self._accounts = round_accounts(run)
        self._links = slow_links(run)
        self._lossy = [each.number for each in self._rounds if each.merges.kind == "lossy"]
        # The accuracy says more than the loss beside it.
        names = sorted(run.score_names, key=lambda name: "loss" in name.lower())
        self._score_names = [name for name in names if name != "loss" or "accuracy" not in names]
        topics = [(rank, list(sentences)) for rank, sentences in self._topics()]
        ranked = sorted((rank, sentences[0]) for rank, sentences in topics if rank and sentences)
        self.sentences = [sentence for _, sentences in topics for sentence in sentences]
        self.main = [
            *(sentence for _, sentence in ranked[:MAX_FINDINGS]),
            *conditions.describe_simulation(self._run),
        ]
        self.opening = self._opening()
        self.headline = self._headline()
        self.usual_round = self._usual_round() if self._rounds else ""
        self.warnings = list(self._warnings())

    def _topics(self) -> list[tuple[int, Iterable[str]]]:
        """Return the sentences of each topic, with its rank among the main ones; 0 for details.

        A link that has cut rounds short ranks before the missing and late updates that it explains.
        """
        has_cut = any(link.cut_rounds for link in self._links)
        return [
            (0, conditions.describe_simulation(self._run)),
            (1, self._learning()),
            (4, (each for name in self._score_names for each in self._harmed_sites(name))),
            (2, self._models()),
            (3, self._weak_links()),
            (7, islice(self._warnings(POOR_MODEL), MAX_SENTENCES)),
            (0, self._mode()),
            (0, self._averages()),
            (11, self._importance()),
            (15, self._privacy()),
            (5, self._secure_sums()),
            (10 if has_cut else 17, describe_links(self._run, self._links)),
            (0, self._network()),
            (12, self._missed()),
            (13, islice(self._slow_machines(), MAX_SENTENCES)),
            (14, self._late()),
            (8, self._ends()),
            (9, self._holdups()),
            (16, self._restarts()),
            (0, conditions.describe_faults(self._run)),
            (18, conditions.describe_limits(self._run)),
            (6, self._attacks()),
            (0, conditions.describe_log_gaps(self._run)),
        ]

    # --- the first lines ---------------------------------------------------------------------

    def _opening(self) -> str:
        """Return a sentence such as "One peer stopped early; seven reached accuracy 0.856"."""
        run = self._run
        dead = run.dead_in(self._final.number)
        early = [
            p for p in run.peers.values() if p.peer in dead or p.stopped not in ("", "finished")
        ]
        stopped = sum(peer.label not in run.down for peer in early)
        parts = [f"{_spelt(stopped, 'peer')} stopped early"] if stopped else []
        result = self._result("" if parts else "peer")
        if run.down:  # these kills belong to the experiment, so they do not come first
            result += f", with {_spelt(len(run.down))} killed on purpose"
        text = "; ".join([*self._lost_sites(), *parts, result, *self._cost_of_links()])
        if run.lacks_logs:
            return f"Seen from {named(list(run.peers))}: {text}."
        return f"{text[0].upper()}{text[1:]}."

    def _lost_sites(self) -> Iterator[str]:
        """Yield a phrase for the sites without a log that take no part at the end of the logs."""
        run = self._run
        rows = table.rows if run.lacks_logs and (table := run.site_table()) else ()
        states = {row.peer: row.state for row in rows if row.peer not in run.labels}
        lost = [
            key for key in states if states[key] in (*FAULT_STATES, "missing", "left", "revoked")
        ]
        if len(lost) > 2:
            yield f"{named(list(map(run.name_of, lost)))} are not taking part"
        else:
            yield from (f"{run.name_of(key)} {CAUSES[states[key]]}" for key in lost)

    def _result(self, noun: str) -> str:
        final = self._final
        if not self._rounds:
            return "no round was finished"

        def who(labels: Sequence[str]) -> str:
            return named(labels) if self._run.lacks_logs else _spelt(len(labels), noun)

        for name in self._score_names:
            if scores := final.scores(name, "after"):
                note = " on average" if len(set(scores.values())) > 1 else ""
                value = wording.number(final.mean(name, "after"))
                return f"{who(list(scores))} reached {printable(name)} {value}{note}"
        return f"{who(list(final.reports))} finished round {final.number}"

    def _cost_of_links(self) -> Iterator[str]:
        run = self._run
        blamed = [link for link in self._links if link.cut_rounds] or self._links
        peers = [link.peer for link in blamed if link.peer]
        who = "slow links" if peers else "the exchange"
        if len(peers) == 1:
            who = f"the link of {run.name_with_device(peers[0].peer)}"
        if cut := {number for link in blamed for number in link.cut_rounds}:
            passed = sum(each.has_passed_deadline for each in self._rounds)
            rounds_passed = f"the deadline passed in {_spelt(passed, 'round')}"
            if passed == len(cut):
                yield f"{who} missed the deadline in {_spelt(passed, 'round')}"
            elif peers:  # the logs of the other rounds do not prove a cause
                yield f"{rounds_passed}, and {who} missed it in at least {_spelt(len(cut))}"
            else:
                yield rounds_passed
        elif lost := lost_seconds(run, self._links):
            rounds = (list(peer.rounds.values()) for peer in run.peers.values() if peer.rounds)
            seconds = max(lost, *(each[-1].ended - each[0].training_started for each in rounds))
            if lost > MIN_LINK_SHARE * seconds:
                yield f"{who} took {lost / seconds:.0%} of the time"

    def _headline(self) -> str:
        run = self._run
        accounts = self._accounts
        peers = counted(run.num_members, "peer")
        if not self._rounds:
            return (
                "No round was finished."
                if run.lacks_logs
                else f"{peers}, and no round was finished."
            )
        which = counted(len(accounts), "round")
        if len(accounts) < run.total_rounds and not is_unlimited(run.total_rounds):
            which = f"{len(accounts)} of {run.total_rounds} rounds"
        parts = [f"{which} by {peers}"]
        lacking = self._attendance()
        arrived = wording.mean(share for each in self._rounds for share in each.merges.arrived)
        gaps = [(each.lacking | each.sites(Outcome.IN_PART), each.round) for each in accounts]
        # A peer can finish a round, and die before its update has spread.
        only_dead = {sites <= run.dead_in(round + 1) for sites, round in gaps if sites} == {True}
        if arrived in (None, 1) and (
            unknown := [each.round for each in accounts if not each.is_known]
        ):
            parts.append(f"with no record of whose updates counted {in_rounds(unknown)}")
        elif not arrived:
            parts.append(
                "with the exchange switched off" if run.trains_alone else "none of them together"
            )
        elif not (lacking and (arrived == 1 or only_dead)):
            share = f"{min(arrived, 0.999):.1%} of the others' updates arrived in time"
            parts.append("all complete" if arrived == 1 else share)
        if self._lossy:
            parts.append(f"with a lossy average in {counted(len(self._lossy), 'round')}")
        return f"{', '.join(parts)}{lacking and f': {lacking}'}."

    def _attendance(self) -> str:
        """Describe the rounds that lack updates, and name the members; empty if none does."""
        alike: defaultdict[str, list[RoundAccount]] = defaultdict(list)
        for each in self._accounts:
            if text := self._run.describe_lacking(each):
                alike[text].append(each)

        def describe(same: Sequence[RoundAccount]) -> str:
            return self._run.describe_lacking(same[0], f" {in_rounds(each.round for each in same)}")

        if len(alike) <= MAX_GROUPS:
            return "; ".join(map(describe, alike.values()))
        worst = min(alike.values(), key=lambda same: len(same[0].counted) - same[0].expected)
        count = sum(map(len, alike.values()))
        return f"not all counted in {count} of them, fewest: {describe(worst)}"

    def _usual_round(self) -> str:
        run = self._run
        means = list(map(fmean, zip(*phase_seconds(run).values(), strict=True)))
        text = f"A round took {duration(sum(means))} on average{run.where_logged}"
        if run.trains_alone:
            return f"{text}."
        training, waiting, exchange, download, averaging = (s / (sum(means) or 1) for s in means)
        trainer = "a group's slowest trainer" if run.has_groups else "the slowest trainer"
        states = (state for peer in run.peers.values() for _, state in +peer.transfers.holdups)
        if FAULT_STATES.intersection(states) or any(each.awaited for each in self._accounts):
            trainer = "slow or absent sites"
        text += (
            f": {training:.0%} training, {exchange + averaging:.0%} exchanging and averaging, and "
            f"{waiting:.0%} waiting for {trainer}."
        )
        if download >= 0.01:
            text += f" Downloads of other peers' models took {download:.0%}."
        if waiting >= MIN_WAITING and means[1] > MESSAGE_DELAY:
            text += self._slowest_trainer()
        overlaps = run.setting("federate.overlap")
        return f"{text} The peers trained the next round meanwhile." if overlaps else text

    def _slowest_trainer(self) -> str:
        """Return a sentence on the peer for which the others waited longest; "" if none waited."""
        run = self._run
        waits: defaultdict[str, float] = defaultdict(float)  # the key is empty for no other site
        for done in (done for peer in run.peers.values() for done in peer.rounds.values()):
            if done.phase_seconds[1] > 0:
                is_own = done.last_trainer == done.report.peer  # as when its disk was full
                waits["" if is_own else done.last_trainer] += done.phase_seconds[1]
        if not (slowest := max(waits, key=waits.__getitem__, default="")):
            return ""
        share = waits[slowest] / sum(waits.values())
        text = f" {share:.0%} of the waiting was for {run.name_with_device(slowest)}"
        receivers = (link.peer for link in self._links if RECEIVED in link.rounds.values())
        if any(peer and slowest in peer.ids for peer in receivers):
            text += ", partly because its link delayed the start of its training"
        elif run.lacks_logs and not run.has_common_model:
            text += ", or for the neighbours that it needed in turn"
        return f"{text}."

    # --- scores and models -------------------------------------------------------------------

    def _learning(self) -> Iterator[str]:
        run = self._run
        for name in self._score_names:
            if after := run.means(name, "after"):
                yield self._describe_score(name, after)
        if not self._score_names and (losses := run.means("loss", "training")):
            yield f"The training loss{run.where_logged} was {_first_and_last(losses)}."
        for name in run.shared_names:
            if means := run.means(name, "shared"):
                yield f"The members' shared {name} was {_first_and_last(means)}."
        if (report := run.last_report) is not None and report.best_round is not None:
            yield f"The best model is that of round {report.best_round}, by federate.best_metric."
            if lacking := [run.name_of(site) for site in report.best_round_lacks]:
                yield wording.describe_unscored(report.best_round, lacking)

    def _describe_score(self, name: str, after: Mapping[int, float]) -> str:
        run = self._run
        last = run.round(max(after))
        ends = (f"{after[n]:.3f} after round {n}" for n in sorted({min(after), last.number}))
        text = f"{wording.score_title(name)}{run.where_logged} was {' and '.join(ends)}"
        if not last.is_solo and (before := last.mean(name, "before")) is not None:
            is_single = run.lacks_logs and len(run.peers) == 1
            own = "its own model" if is_single else "the peers' own models"
            text += f"; {own} had {before:.3f} before that merge"
        is_taken = any(peer.final for peer in run.peers.values())
        if is_taken and (final := self._final.mean(name, "after")) is not None:
            last = self._final
            text += f". The final model, which some peers took only afterwards, has {final:.3f}"
        scores = last.scores(name, "after").items()
        ranked = sorted((value, label) for label, value in scores if not math.isnan(value))
        if len({f"{value:.3f}" for value, _ in ranked}) > 1:
            lowest, *_, highest = (f"{value:.3f} at {label}" for value, label in ranked)
            text += f". The last scores range from {lowest} to {highest}"
        return f"{text}."

    def _harmed_sites(self, name: str) -> Iterator[str]:
        """Name the sites whose score the last merges made far worse, which the mean would hide."""
        sign = direction(name)
        sites: dict[bool, list[str]] = {True: [], False: []}  # by whether they are harmed
        for label, peer in self._run.peers.items():
            both = [(r.scores("before"), r.scores("after")) for r in peer.reports.values()]
            pairs = [
                (own[name], merged[name]) for own, merged in both if name in own.keys() & merged
            ]
            if sign and pairs:
                before, after = map(median, zip(*pairs[-LAST_MERGES:], strict=True))
                is_harmed = sign * (before - after) > FAR_WORSE[sign] * abs(before)
                sites[is_harmed].append(f"{label} ({wording.change(before, after)})")
        if sites[True]:
            rest = f", unlike at {some_of(sites[False])}" if sites[False] else ""
            yield (
                f"The last merges made {name} far worse at {some_of(sites[True])}{rest}. The "
                "sites' data may simply differ, but check that all code their labels and inputs "
                "alike."
            )

    def _models(self) -> Iterator[str]:
        run = self._run
        last = self._final.number
        count = len(self._final.reports)
        if (models := len({each.model_hash for each in self._final.reports.values()})) > 1:
            yield f"After round {last} the peers hold {models} different models."
        elif count > 1 and run.lacks_logs:
            yield f"The {count} peers whose logs reach round {last} hold the same model."
        elif count > 1 and count == len(run.peers):
            yield f"All {count} peers hold the same model after round {last}."
        elif count > 1:
            yield f"All {count} peers that finished round {last} hold the same model."
        split = {each.number: len(each.models) for each in self._rounds if len(each.models) > 1}
        if run.has_common_model and split and (models == 1 or split.keys() != {last}):
            yield f"The peers ended with up to {max(split.values())} models {in_rounds(split)}."

    def _weak_links(self) -> Iterator[str]:
        """Name the sites whose training has counted for less than it seems."""
        run = self._run
        from_other_model: Counter[PeerId] = Counter()
        cut_off: Counter[PeerId] = Counter()
        silent: Counter[PeerId] = Counter()
        advice = ""
        # A peer may lack the signatures of a slow site, so the highest count is the best.
        for counts in filter(None, (peer.participation for peer in run.peers.values())):
            from_other_model |= Counter(counts.from_other_model)
            cut_off |= Counter(counts.cut_off)
            if 2 * len(counts.silent) < len(counts.counted):  # or that peer was cut off itself
                silent |= Counter(counts.silent)
            advice = counts.advice or advice
        for label in run.down:  # the kill has a sentence of its own
            del silent[PeerId(run.peers[label].peer)]
            del from_other_model[PeerId(run.peers[label].peer)]
        if losses := wording.describe_weak_links(from_other_model, cut_off, silent, run.name_of):
            yield f"Some training may have been lost: {losses}. {printable(advice)}".rstrip()

    def _warnings(self, topics: Sequence[str] = ()) -> Iterator[str]:
        """Yield each message once, with the sites that logged it; by default of all topics."""
        logged = [
            (label, message)
            for label, peer in self._run.peers.items()
            for topic, message in peer.warnings.items()
            if topic in topics or not topics
        ]
        longest_first = sorted({message for _, message in logged}, key=lambda m: (-len(m), m))
        sites: defaultdict[str, list[str]] = defaultdict(list)
        for label, message in logged:
            fullest = next(each for each in longest_first if is_same_warning(each, message))
            sites[fullest].append(label)
        for message, labels in sites.items():
            text = printable(wording.with_names(message, self._run.name_of))
            yield f"{some_of(labels)} warned: {text}"

    # --- the exchange ------------------------------------------------------------------------

    def _mode(self) -> Iterator[str]:
        """Explain the mode, and count the averages that nobody has checked."""
        run = self._run
        if run.trains_alone:
            return
        yield from filter(None, [run.choice.removesuffix(wording.LOSSY_IF_SLOW).rstrip()])
        if run.mode in MODE_TEXTS:
            groups = " Each group averaged first, and delegates combined the groups' averages."
            yield f"Mode {run.mode}: {MODE_TEXTS[run.mode]}.{groups if run.has_groups else ''}"
        if run.is_sampled:
            yield "Only members that were drawn for a round have counted in it (federate.sample)."
        counts = {
            n.number: max(each.unconfirmed for each in n.reports.values()) for n in self._rounds
        }
        if unconfirmed := +Counter(counts):
            averages = counted(unconfirmed.total(), "average")
            yield f"No second member checked {averages} {in_rounds(unconfirmed)}."

    def _averages(self) -> Iterator[str]:
        """Say in which rounds the average was exact, how much has counted, and why."""
        rounds: dict[str, list[int]] = {"lossy": [], "partial": [], "exact": []}
        for each in self._rounds:
            rounds.get(each.merges.kind, []).append(each.number)
        parts = [
            f"{kind} {in_rounds(numbers) if len(numbers) < len(self._rounds) else 'in every round'}"
            for kind, numbers in rounds.items()
            if numbers
        ]
        if parts:
            note = " A partial average lacks some updates or chunks." if rounds["partial"] else ""
            yield f"The average was {', and '.join(parts)}.{note}"
        if min(depths := [depth for each in self._rounds for depth in each.depths], default=1) < 1:
            yield f"Progressive {wording.describe_depths(depths)}."
        for last in self._lossy[-1:]:
            reasons = filter(None, (p.lossy_reasons.get(last) for p in self._run.peers.values()))
            why = "".join(f"Round {last} was lossy because {each}. " for each in islice(reasons, 1))
            yield f"{why}For exact rounds, set chunk.compression: none."

    def _importance(self) -> Iterator[str]:
        """Say which chunks of all cut updates have arrived in time.

        In other modes than these, a peer does not fetch whole updates in that order.
        """
        transfers = [peer.transfers for peer in self._run.peers.values()]
        cut = sum((each.cut_chunks for each in transfers), Counter[bool]())
        timely = sum((each.timely_chunks for each in transfers), Counter[bool]())
        if self._run.mode in ("swarm", "independent", "neighbour") and timely and cut[False]:
            yield (
                f"In all updates that were cut short, {timely[True] / cut[True]:.0%} of the more "
                "important half of the chunks arrived in time, and "
                f"{timely[False] / cut[False]:.0%} of the rest."
            )

    def _privacy(self) -> Iterator[str]:
        """State the largest privacy loss of any peer."""
        reports = (peer.last_report for peer in self._run.peers.values())
        if losses := [report.privacy for report in reports if report and report.privacy]:
            worst = max(losses, key=lambda loss: loss.epsilon)
            text = wording.describe_privacy_loss(
                worst.updates, worst.epsilon, worst.record_epsilon, worst.delta
            )
            yield f"{text} {wording.NO_PRIVACY}" if self._run.simulated_time else text

    def _secure_sums(self) -> Iterator[str]:
        """Warn of members that were missing from sums, and of changes that were cut or lost."""
        reports = [report for each in self._rounds for report in each.reports.values()]
        if unsummed := {self._run.name_of(member) for each in reports for member in each.unsummed}:
            when = in_rounds(each.round for each in reports if each.unsummed)
            yield f"Warning: {when}, {wording.describe_unsummed(list(unsummed))}."
        cut = [(each.peer, each.round) for each in reports if each.values_cut]
        yield from self._in_rounds(cut, wording.VALUES_CUT, "beyond federate.secure_range")
        lost = [(each.peer, each.round) for each in reports if each.rounded_to_zero]
        yield from self._in_rounds(lost, wording.ROUNDED_TO_ZERO, "with most changes rounded to 0")

    def _network(self) -> Iterator[str]:
        """Name TCP's congestion control, and say how much traffic went through relays."""
        yield from filter(None, [describe_congestion([self._run.congestion])])
        totals = [peer.traffic.total for peer in self._run.peers.values()]
        if relayed := sum(each.relayed_down for each in totals):
            # Only the relayed bytes include handshakes and gossip, which outweigh a tiny model.
            share = relayed / max(
                relayed, sum(each.bytes_down + each.control_down for each in totals)
            )
            amount = wording.size(relayed)
            yield f"{amount} went through relays, at most {share:.0%} of the traffic."

    def _with_outcome(self, outcome: Outcome) -> set[tuple[str, int]]:
        return {(site, each.round) for each in self._accounts for site in each.sites(outcome)}

    def _missed(self) -> Iterator[str]:
        """Describe missing updates, and incomplete ones that no link or death explains."""
        too_late = self._with_outcome(Outcome.TOO_LATE)
        waits = {(site, n.round): n.awaited[site] for n in self._accounts for site in n.awaited}
        unawaited = {each for each in too_late & waits.keys() if waits[each] < LEAST_WAIT}
        longest = max((waits[each] for each in (too_late - unawaited) & waits.keys()), default=0)
        waited = f", although the others waited up to {duration(longest)}" if longest else ""
        if waited and self._run.mode == "reduce":
            waited += ", which leaves a part of the deadline for the averages"
        slow = {link.peer.peer for link in self._links if link.peer}
        in_part = self._with_outcome(Outcome.IN_PART)
        in_part = {(site, n) for site, n in in_part if site not in slow | self._run.dead_in(n)}
        unusable = self._with_outcome(Outcome.UNUSABLE)
        for seen, sentence, together in (
            (
                too_late - unawaited,
                "Nothing from {who} arrived in time {when}" + waited,
                "too late",
            ),
            (unawaited, "{who} {was} not waited for {when}", "not waited for"),
            (in_part, "Only a part of what {who} sent arrived in time {when}", "cut short"),
            (unusable, "What {who} sent could not be averaged {when}", "not averaged"),
        ):
            yield from self._in_rounds(seen, sentence, together)

    def _late(self) -> Iterator[str]:
        run = self._run
        sentence = "What {who} trained {when} counted in a later round, with less weight"
        yield from self._in_rounds(self._with_outcome(Outcome.LATER), sentence, "counted late")
        seen: defaultdict[str, list[tuple[str, int]]] = defaultdict(list)
        for account in self._accounts:
            for label, report in run.round(account.round).reports.items():
                seen[run.how_missed(run.peers[label], account)].append((report.peer, report.round))
        yield from self._in_rounds(seen[wording.LATE], wording.LATE, "too late")
        yield from self._in_rounds(seen[wording.ABSENT], wording.ABSENT, "absent")
        alone = [
            (n.reports[label].peer, n.number) for n in self._rounds for label in n.merges.alone
        ]
        yield from self._in_rounds([] if run.trains_alone else alone, wording.ALONE, "alone")

    def _in_rounds(
        self, seen: Iterable[tuple[str, int]], sentence: str, together: str
    ) -> Iterator[str]:
        """Yield one sentence for all peers with the same rounds, or a summary of too many.

        Args:
            seen: each PeerId and round in which it has happened.
            together: what happened to the peers, for the summary.
        """
        rounds: defaultdict[str, set[int]] = defaultdict(set)
        for peer, number in seen:
            rounds[self._run.name_of(peer)].add(number)
        names = wording.sorted_names(rounds)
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
            yield from (f"{wording.describe_rounds(sentence, groups[n], n)}." for n in groups)

    # --- the sites ---------------------------------------------------------------------------

    def _slow_machines(self) -> Iterator[str]:
        """Describe the sites whose training has delayed the run, or which ended rounds early."""
        peers = self._run.peers.values()
        advice = {each.member: each for peer in peers if (each := peer.slow_training)}
        shortened = []
        for peer in peers:
            if short := [report for report in peer.reports.values() if report.steps_done]:
                done, planned = median_low((each.steps_done, each.steps_planned) for each in short)
                when = in_rounds(report.round for report in short)
                text = (
                    f"{peer.label} ended its training early {when}, after {done} of {planned} steps"
                )
                shortened.append((done / planned, text + " in the median" * (len(short) > 1)))
                advice.pop(PeerId(peer.peer), None)
        for member, each in advice.items():
            name = self._run.name_of(member)
            yield wording.describe_slow_training(name, each.rounds, each.seconds, each.waited)
        yield from (f"{text} (federate.min_work)." for _, text in sorted(shortened))

    def _ends(self) -> Iterator[str]:
        """Describe the peers that did not finish the run."""
        run = self._run
        alike: defaultdict[tuple[int, str], list[str]] = defaultdict(list)  # by round and reason
        for label, peer in run.peers.items():
            why = peer.stopped.rstrip(".")
            if not peer.peer and peer.sites.rows and not why:
                yield f"{label} has called agree, and has not joined yet."
            elif not peer.peer:
                yield f"{label} never joined{why and f': {why}'}."
            elif why != "finished" and (why or label in run.down):
                alike[run.ending_round(label), why].append(label)
        for (number, why), labels in sorted(alike.items()):
            killed = "{who} {was} killed {when} and not started again."
            left = f"{named(labels)} left in round {number}: {why}."
            yield left if why else wording.describe_rounds(killed, labels, [number])
        unended = [
            p for p in run.peers.values() if p.peer and not p.stopped and p.phase != "killed"
        ]
        if running := [peer.label for peer in unended if not peer.has_ended]:
            verb = "were" if len(running) > 1 else "was"
            yield f"{named(running)} {verb} still running when this report was written."
        if silent := [peer for peer in unended if peer.has_ended]:
            logs, ends = ("logs", "break") if len(silent) > 1 else ("log", "breaks")
            where = in_rounds(peer.round for peer in silent)
            yield f"The {logs} of {named([peer.label for peer in silent])} {ends} off {where}."

    def _holdups(self) -> Iterator[str]:
        """Describe the sites that have held up the run by other things than training."""
        run = self._run
        if (observer := run.observer) is None:
            return
        for (site, state), seconds in observer.transfers.holdups.most_common(MAX_SENTENCES):
            name = run.name_of(site)
            cause = CAUSES[state].replace("is ", "was ").replace("has ", "had ")
            why = f"for {name}, which {cause}"
            waited = (
                run.peers[name].transfers.holdups[observer.peer, state] if name in run.peers else 0
            )
            if state == "silent" and waited >= LEAST_HOLDUP:
                why = f"while {observer.label} and {name} had no contact"
            if seconds >= LEAST_HOLDUP:
                yield f"The run waited {duration(seconds)} {why}."

    def _restarts(self) -> Iterator[str]:
        """Name the peers that were restarted, unless a testnet's faults explain that."""
        restarted = (label for label, peer in self._run.peers.items() if peer.was_restarted)
        if labels := [label for label in restarted if label not in self._run.killed]:
            yield f"{some_of(labels)} {'were' if len(labels) > 1 else 'was'} restarted."

    def _attacks(self) -> Iterator[str]:
        altered = sum((peer.altered_blocks for peer in self._run.peers.values()), Counter[str]())
        for sender, blocks in altered.most_common(MAX_SENTENCES):
            yield f"{counted(blocks, 'altered block')} from {self._run.name_of(sender)} rejected."


def _spelt(count: int, thing: str = "") -> str:
    word = NUMBERS[count] if count < len(NUMBERS) else str(count)
    return counted(count, thing).replace(str(count), word) if thing else word


def _first_and_last(means: Mapping[int, float]) -> str:
    return " and ".join(f"{means[n]:.3f} in round {n}" for n in sorted({min(means), max(means)}))
