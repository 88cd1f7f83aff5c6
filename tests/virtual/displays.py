"""Renders every display from the sites' own logs, and compares it with what has happened."""

import io
import re
from collections import Counter
from collections.abc import Iterator, Set
from html import unescape
from itertools import pairwise
from pathlib import Path
from statistics import median

import msgspec
from rich.console import Console, Group

from p2pfl_torrent import metrics
from p2pfl_torrent.cli.commands import watch_command
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_account import Outcome, RoundAccount
from p2pfl_torrent.core.round_report import RoundReport, account_of
from p2pfl_torrent.core.user_events import (
    Left,
    Participation,
    RoundFinished,
    RoundStarted,
    WarningIssued,
)
from p2pfl_torrent.runlog import read_events
from p2pfl_torrent.runlog.history.event_text import describe_event
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.slow_links import SENT, slow_links
from p2pfl_torrent.runlog.history.tables import rounds_by_member
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run, new_history
from p2pfl_torrent.runlog.view.drawing import UNICODE
from p2pfl_torrent.runlog.view.frame import final_frame
from p2pfl_torrent.runlog.view.header import header
from p2pfl_torrent.runlog.view.panels import chunks_panel
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from p2pfl_torrent.wording import MAX_NAMED, with_names
from testnet.runs import summary
from tests.virtual.truth import SNAPSHOTS, FullLink, Kill, Model, Update, read_facts

NAME = r"s\d+(?:#\d+)?"
WIDTH = 200
SCORE = "accuracy", "after"
ROUNDING = 0.001  # of a score in the view
PART_HAS_COUNTED = "except for a part that has counted"
OUTCOMES = {
    "Nothing from": Outcome.TOO_LATE,
    "not waited for": Outcome.TOO_LATE,
    "Only a part": Outcome.IN_PART,
    "in a later round": Outcome.LATER,
    "could not be averaged": Outcome.UNUSABLE,
}


def names_in(text: str) -> set[str]:
    return set(re.findall(NAME, text))


def rounds_in(text: str) -> set[int]:
    """Return the numbers in a text such as ``4 and 6-8``."""
    spans = re.findall(r"(\d+)(?:-(\d+))?", text)
    return {number for first, last in spans for number in range(int(first), int(last or first) + 1)}


def _required(pattern: str, text: str) -> str:
    """Return the first group of a pattern that the display must have."""
    found = re.search(pattern, text)
    assert found, f"the display cannot be checked, because it lacks {pattern!r}:\n{text}"
    return found[1]


def _optional(pattern: str, text: str) -> str:
    """Return the first group of a pattern; empty if the display lacks it.

    The caller must compare that absence with the facts, or count its check in ``checked``.
    """
    found = re.search(pattern, text)
    return found[1] if found else ""


def _lists(text: str, names: Set[str]) -> bool:
    """Whether a text names exactly these sites; of many, it may name some or none."""
    return names_in(text) <= names if len(names) > MAX_NAMED else names_in(text) == names


def _drawn(renderable: object) -> str:
    console = Console(file=io.StringIO(), width=WIDTH)
    console.print(renderable)
    return console.file.getvalue()


class RecordedRun:
    """The logs and the facts in a folder.

    Attributes:
        seen: how often each outcome has occurred in the sites' accounts.
        checked: how often each statement that a display may lack was compared. Tests require
            these counts, so that a change of wording cannot switch a check off.
    """

    def __init__(self, folder: Path) -> None:
        self.seen: Counter[Outcome] = Counter()
        self.checked: Counter[str] = Counter()
        self._folder = folder
        self._run = load_run(folder)
        self._logs = {site: list(read_events(folder / site)) for site in self._run.peers}
        facts = read_facts(folder)
        self._models = {(e.round, e.hash): e for e in facts if isinstance(e, Model)}
        self._updates = {(e.peer, e.round): e.site for e in facts if isinstance(e, Update)}
        self._held = [each for each in facts if isinstance(each, Model)]
        self._full_links = [each for each in facts if isinstance(each, FullLink)]
        killed_at = {each.site: each.time for each in facts if isinstance(each, Kill)}
        self._dead = {
            site
            for site, time in killed_at.items()
            if all(logged.t <= time + 0.001 for logged in self._logs[site])
        }
        self._accounts = {
            each.number: self._run.account(each.number) for each in self._run.rounds()
        }

    def problems(self) -> list[str]:
        """Describe each statement that contradicts the facts, or the account of its round."""
        self._run = load_run(self._folder)  # a history keeps its figures, also over a planted fault
        found = [*self._check_combined(), *self._check_view(), *self._check_page()]
        found += dict.fromkeys([*self._check_frames(), *self._check_links()])
        for site in self._logs:
            found += (f"{site}: {problem}" for problem in self._check_site(site))
            if self._run.peers[site].reports:
                found += (f"{site} alone: {problem}" for problem in self._check_own_page(site))
        return [with_names(problem, self._run.name_of) for problem in found]

    def _names(self, peers) -> set[str]:
        return set(map(self._run.name_of, peers))

    def _in_model(self, round: int, model_hash: str) -> dict[str, float]:
        """Return the share of each update of a round that a model of that round has, if any."""
        shares = self._models[round, model_hash].shares.get(round, {})
        return {peer: share for peer, share in shares.items() if share}

    def _events(self, site: str, kind) -> list:
        return [logged.event for logged in self._logs[site] if isinstance(logged.event, kind)]

    # --- one site's account, and its own output ------------------------------------------------

    def _check_site(self, site: str) -> Iterator[str]:
        for event in self._events(site, RoundFinished):
            report = event.report
            if report.owners and not report.attested:
                line = describe_event(event, self._run.name_of)
                for problem in (*self._check_account(report), *self._check_line(report, line)):
                    yield f"{problem}: {line}"
        for event in self._events(site, Participation)[-1:]:
            yield from self._check_last_line(describe_event(event, self._run.name_of), site)
        for event in self._events(site, WarningIssued):
            yield from self._check_warning(site, event)
        if "federate.overlap" not in self._run.peers[site].joined.settings:
            yield from self._check_order(site)

    def _check_account(self, report: RoundReport) -> Iterator[str]:
        account = account_of(report)
        self.seen.update(account.outcomes.values())
        self.seen[Outcome.LATER] += len(account.late)
        shares = self._in_model(report.round, report.model_hash)
        for peer in {*account.outcomes, *shares}:
            outcome = account.outcome(peer)
            share = shares.get(peer, 0.0)
            if outcome is Outcome.UNKNOWN and account.group is not None:
                continue
            if outcome is Outcome.COUNTED:
                is_true = share == 1
            elif outcome is Outcome.IN_PART:
                is_true = 0 < share < 1 or (share == 1 and self._has_other_key(peer, report.round))
            else:  # two keys of one site have the same marks
                is_true = share == 0 or self._has_other_key(peer, report.round)
            if not is_true or outcome is Outcome.UNKNOWN:
                yield f"{peer} is '{outcome.value}', but the model has {share:.2f} of it"
        for peer, round in account.late:
            if not self._models[report.round, report.model_hash].shares[round][peer]:
                yield f"the model has nothing of the late update of {peer}"

    def _has_other_key(self, peer: str, round: int) -> bool:
        keys = (key for key, number in self._updates if number == round and key != peer)
        return any(self._updates[key, round] == self._updates.get((peer, round)) for key in keys)

    def _check_line(self, report: RoundReport, line: str) -> Iterator[str]:
        account = account_of(report)
        if int(_required(r"(\d+)(?: of \d+)? sites?\b", line)) != len(account.counted):
            yield "the number of sites is wrong"
        if not _lists(_optional(r"\(without (.*?)\)", line), self._names(account.lacking)):
            yield "the missing sites are wrong"
        late = self._names(site for site, _ in account.late)
        if not _lists(_optional(r"late update of ([^;]*)", line), late):
            yield "the late updates are wrong"
        [gauge] = (
            family.samples[0].value
            for family in metrics._report_metrics(report)
            if family.name.endswith("completeness_ratio")
        )
        others = account.outcomes.keys() - {report.peer} - account.sites(Outcome.REPEATED)
        shares = self._in_model(report.round, report.model_hash)
        if others and not report.untouched and not account.sites(Outcome.IN_PART):
            true = len(others & account.counted & shares.keys())
            true /= len(others) + account.never_joined
            if abs(gauge - true) > 1e-9 or gauge != report.arrived:
                yield f"the gauge is {gauge:.2f}, but {true:.2f} has arrived"
        elif others & account.sites(Outcome.IN_PART) and not report.untouched and gauge == 1:
            yield "the gauge is 1, although a part is missing"

    def _check_last_line(self, line: str, site: str) -> Iterator[str]:
        """The line must have the numbers that the lines of the common models' holders add up to."""
        total = int(_required(r"^of (\d+)", line))
        if "record lacks" in line:
            yield f"rounds are unknown: {line}"
        if not self._events(site, Left) or total < len(self._accounts):
            return
        least: Counter[str] = Counter()
        most: Counter[str] = Counter()
        for round in self._accounts:
            # A site may leave before it has the signatures that decide between several models.
            options = [self._in_averages(round, model) for model in self._held_models(round)]
            least.update(set.intersection(*options) if options else ())
            most.update(set().union(*options))
        for who, count in re.findall(r"([^;]*?) counted in (\d+)", line.partition(", but")[0]):
            names = names_in(who) if "every site" not in who else most.keys()
            for name in names:
                if not least[name] <= int(count) <= most[name]:
                    yield f"{name} has counted in {least[name]} to {most[name]} rounds: {line}"

    def _held_models(self, round: int) -> set[str]:
        events = (event for site in self._logs for event in self._events(site, RoundFinished))
        reports = (event.report for event in events if event.report.round == round)
        return {report.model_hash for report in reports if report.owners and not report.attested}

    def _in_averages(self, round: int, model_hash: str) -> set[str]:
        """Return the sites that a model's holders show as counted or late."""
        events = (event for site in self._logs for event in self._events(site, RoundFinished))
        reports = [each.report for each in events if each.report.model_hash == model_hash]
        accounts = [account_of(r) for r in reports if r.round == round and not r.attested]
        late = (site for account in accounts for site, _ in account.late)
        return self._names(set(late).union(*(account.counted for account in accounts)))

    def _check_warning(self, site: str, warning: WarningIssued) -> Iterator[str]:
        text = with_names(warning.message, self._run.name_of)
        if warning.topic == "slow members" and PART_HAS_COUNTED not in text:
            lacking = _required(r"the updates of (.*) did not arrive in time\.", text)
        elif warning.topic == "absent members":
            lacking = _required(r"not running: (.*?)\. ", text)
        else:
            return  # no other warning claims that a whole update is missing
        self.checked["warnings"] += 1
        round = int(_required(r"In round (\d+)", text))
        reports = (event.report for event in self._events(site, RoundFinished))
        report = next(each for each in reports if each.round == round and each.owners)
        shares = self._in_model(round, report.model_hash)
        whole = {peer for peer in account_of(report).counted if shares.get(peer) == 1}
        if wrong := names_in(lacking) & self._names(whole):
            yield f"the model has all of {wrong}: {text}"

    def _check_own_page(self, site: str) -> Iterator[str]:
        """A site's own page must not show an update as missed only because it does not know."""
        run = load_run(self._folder / site)
        merged = {
            n for n, report in self._run.peers[site].reports.items() if report.owners or report.solo
        }
        for member in rounds_by_member(run):
            if wrong := set().union(*member.not_counted.values()) - merged:
                yield f"{member.member} has missed the rounds {wrong}, which it has not merged"
        for sentence in Findings(run).sentences:
            if sentence.startswith(f"{site} was not waited for"):
                yield f"it cannot know that {sentence}"

    def _check_order(self, site: str) -> Iterator[str]:
        events = self._events(site, (RoundStarted, RoundFinished))
        for event, following in pairwise(events):
            if isinstance(event, RoundStarted) and isinstance(following, RoundFinished):
                report = following.report
                if report.round < event.round and not report.attested:
                    yield f"round {event.round} starts before round {report.round} has finished"

    # --- the account of all sites, and the displays of all logs --------------------------------

    def _check_combined(self) -> Iterator[str]:
        for round, account in self._accounts.items():
            reports = [
                each
                for each in self._run.round(round).reports.values()
                if each.next_round == round + 1
            ]
            if not any(report.owners for report in reports):
                continue
            holders = Counter(report.model_hash for report in reports)
            common = [model for model in holders if holders[model] == max(holders.values())]
            truths = [self._in_model(round, m) for m in common if (round, m) in self._models]
            if not self._run.has_common_model:
                merged = [self._in_model(round, each.model_hash) for each in reports if each.owners]
                together = [each for each in merged if len(each) > 1] or merged
                truths = [{peer: 1.0 for each in together for peer in each}]
            sites = {self._updates[peer, round] for peer in account.counted}
            if not any(sites == {self._updates[peer, round] for peer in t} for t in truths):
                yield f"round {round}: no common model has just {sorted(sites)}"
            for label, peer in self._run.peers.items():
                outcome = account.outcome(peer.peer)
                if outcome is Outcome.UNKNOWN:
                    yield f"round {round}: {label} is unknown"
                has_missed = not peer.last_report or peer.last_report.next_round <= round
                is_late = outcome is Outcome.TOO_LATE and peer.peer in self._run.declared_dead
                if label in self._dead and has_missed and is_late:
                    yield f"round {round}: {label} is called late, but it was dead"

    def _check_count(self, display: str, account: RoundAccount, text: str) -> Iterator[str]:
        """Check a text such as ``2 of 3 counted (without s1)``, which is empty if all have."""
        count = _optional(r"(\d+) of \d+ counted", text) or str(account.expected)
        without = _optional(r"\(without (.*?)\)", text)
        if int(count) != len(account.counted) or not _lists(without, self._names(account.lacking)):
            yield f"{display} contradicts the account of round {account.round}: {text}"

    def _check_kind(self, display: str, round: int, kind: str) -> Iterator[str]:
        reports = [
            each for each in self._run.round(round).reports.values() if each.is_exact is not None
        ]
        is_whole = True
        for report in reports:
            account = account_of(report)
            owed = account.outcomes.keys() - account.sites(Outcome.REPEATED)
            is_whole &= owed == account.sites(Outcome.COUNTED) and not account.never_joined
        if kind not in ("exact", "partial"):
            return  # a lossy average may be whole or not
        self.checked[f"kinds of averages in {display}"] += 1
        if (kind == "exact") != is_whole:
            yield f"{display} calls the average of round {round} {kind}"

    def _check_view(self) -> Iterator[str]:
        console = Console(file=io.StringIO(), width=WIDTH)
        display, follower = watch_command.create_view(self._folder, console)
        display.catch_up(follower)
        state = display.run
        for line in console.file.getvalue().splitlines():
            round = int(_optional(r"^round (\d+) is over", line) or 0)
            if round and "no peer merged" not in line:
                self.checked["lines of rounds"] += 1
                yield from self._check_count("the view", self._accounts[round], line)
                yield from self._check_kind("the view", round, _optional(r"(\w+) average", line))
        frame = _drawn(final_frame(state, WIDTH))
        lost = {site for site in self._dead if state.peers[site].peer in self._run.declared_dead}
        for site in state.peers:
            shown = _required(rf"(?m)^{site} +(\w+)", frame)
            if (shown == "silent") != (site in lost):
                yield f"the view shows {site} as {shown}"
        have_ended = all(site in lost or self._run.peers[site].ending for site in self._logs)
        if have_ended and lost != self._logs.keys() and not watch_command._ended(state):
            yield "watch does not end"
        table = _drawn(rounds_table(state))
        for each_round in state.rounds():
            round, by_peer = each_round.number, each_round.reports
            account = self._accounts[round]
            cell = (
                _optional(rf"(?m)^ *{round} +\S+ s +(\d+/\d+)", table) if "counted" in table else ""
            )
            self.checked["cells of the table of rounds"] += bool(cell)
            if (cell or account.lacking) and cell != f"{len(account.counted)}/{account.expected}":
                yield f"the table of rounds has '{cell}' for round {round}"
            arrived = [each.arrived for each in by_peer.values() if each.arrived is not None]
            if summary._round(each_round)["least_completeness"] != min(arrived or [0]):
                yield f"the testnet's summary has another share for round {round}"

    def _check_frames(self) -> Iterator[str]:
        """Replay events and statistics, and check the view after each report and each snapshot."""
        run = new_history(self._folder, LiveRun)
        steps = [(each.t, site, each.event) for site, log in self._logs.items() for each in log]
        decoder = msgspec.json.Decoder(tuple[float, PeerStatistics])
        for path in sorted(self._folder.glob(f"*/{SNAPSHOTS}")):
            steps += ((t, path.parent.name, s) for t, s in decoder.decode_lines(path.read_bytes()))
        for t, site, step in sorted(steps, key=lambda step: step[0]):
            if isinstance(step, PeerStatistics):
                run.update_statistics(site, step)
            else:
                run.handle_event(site, step, t)
            if isinstance(step, RoundFinished):
                yield from self._check_score(run, t)
            if isinstance(step, PeerStatistics | RoundFinished):
                yield from self._check_chunks(run)

    def _check_score(self, run: LiveRun, t: float) -> Iterator[str]:
        """The score must lie among those of the models of the last scored round, or later."""
        if shown := _optional(r"accuracy ([\d.]+)", _drawn(header(run, WIDTH)[0])):
            self.checked["scores"] += 1
            scored = (n for n in range(run.last_over, 0, -1) if run.round(n).scores(*SCORE))
            round = next(scored)
            t += 0.001  # logs round their times
            held = [each.score for each in self._held if each.round >= round and each.time <= t]
            if not min(held) - ROUNDING <= float(shown) <= max(held) + ROUNDING:
                yield f"the header has the score {shown} after round {round}, but no model has"

    def _check_chunks(self, run: LiveRun) -> Iterator[str]:
        """Once all have merged a round, a row is full just if their models have all of it."""
        panel = _drawn(Group(*chunks_panel(run, WIDTH, len(run.peers) + 9, UNICODE)))
        round = int(_optional(r"chunks of round (\d+)", panel) or 0)
        reports = [peer.reports.get(round) for peer in run.peers.values() if not peer.is_unfinished]
        if not all(report and report.owners and not report.attested for report in reports):
            return
        for name, percent in re.findall(rf"(?m)^({NAME}) .* (\d+)%", panel):
            self.checked["rows of chunks"] += 1
            shares = [
                {run.name_of(key): share for key, share in model.items()}.get(name, 0.0)
                for report in reports
                if run.name_of(report.peer) != name
                for model in [self._in_model(round, report.model_hash)]
            ]
            if (percent == "100") != (min(shares) == 1):
                yield f"the panel has {percent}% of {name} in round {round}, and models {shares}"

    def _check_links(self) -> Iterator[str]:
        """A blamed link must have been full for two seconds of an exchange, in that direction."""
        for link in (link for link in slow_links(self._run) if link.peer):
            self.checked["blamed links"] += 1
            seconds = 0
            for number, direction in link.rounds.items():
                peers = self._run.peers.values()
                rounds = [peer.rounds[number] for peer in peers if number in peer.rounds]
                start = min(each.exchange_started for each in rounds)
                end = max(each.averaging_started for each in rounds) + 1
                seconds += sum(
                    (full.site, full.is_uplink) == (link.peer.label, direction == SENT)
                    for full in self._full_links
                    if start < full.time < end
                )
            if seconds < 2:
                yield f"the link of {link.peer.label} is blamed, but it was not full"

    def _check_page(self) -> Iterator[str]:
        for part in Findings(self._run).headline.partition(": ")[2].split("; "):
            if "fewest" not in part and " from " not in part:
                for round in rounds_in(_optional(r"counted in rounds? ([^(]*)", part)):
                    self.checked["rounds in the headline"] += 1
                    yield from self._check_count("the headline", self._accounts[round], part)
        page = html_page(self._run, [])
        table = _required(r"(?s)Whose update was merged(.*?)</table>", page)
        for row in re.findall(r"<tr>(<td>.*?)</tr>", table):
            self.checked["rows of the page's table"] += 1
            name, counted, missed = map(unescape, re.findall(r"<td>(.*?)</td>", row))
            shown = rounds_in(re.split(r"late|unknown", counted)[0])
            true = {n for n, each in self._accounts.items() if name in self._names(each.counted)}
            if shown != true or shown & rounds_in(missed) or "unknown" in counted:
                yield f"the page's table has {name}: {counted} | {missed}"
        for sentence in Findings(self._run).sentences:
            for problem in self._check_sentence(sentence):
                yield f"{problem}: {sentence}"

    def _check_sentence(self, sentence: str) -> Iterator[str]:
        if sentence.startswith("The average was"):
            for kind, rounds in re.findall(
                r"(exact|partial) in (every|rounds? [^a-z,]*)", sentence
            ):
                for round in rounds_in(rounds) or self._accounts:
                    yield from self._check_kind("the page", round, kind)
        rounds = rounds_in(_optional(r"in rounds? ([\d, -]+(?:and [\d-]+)?)", sentence))
        outcome = next((OUTCOMES[words] for words in OUTCOMES if words in sentence), None)
        for round in rounds & self._accounts.keys():
            account = self._accounts[round]
            self.checked["outcomes in sentences"] += outcome is not None
            if outcome and not names_in(sentence) <= self._names(account.sites(outcome)):
                yield f"round {round} has other outcomes"
            if "caught up" in sentence and names_in(sentence) & self._names(account.counted):
                yield f"it has counted in round {round}"
            if "not waited for" in sentence and self._has_waited(round, names_in(sentence)):
                yield f"round {round} has waited"

    def _has_waited(self, round: int, names: Set[str]) -> bool:
        """Whether most of the other sites have spent over a second in the exchange of a round."""
        others = [peer for site, peer in self._run.peers.items() if site not in names]
        seconds = [peer.reports[round].seconds for peer in others if round in peer.reports]
        return median(seconds or [0]) > 1
