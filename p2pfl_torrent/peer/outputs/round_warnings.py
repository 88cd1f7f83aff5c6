"""Explains to the user why a round's result is worse than expected, and what to do."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from p2pfl_torrent.core.exchange.former_keys import FORMER_KEY
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_account import Outcome
from p2pfl_torrent.core.round_report import TAKEN, RoundReport, account_of
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.run_length import is_unlimited
from p2pfl_torrent.core.secure_sums.fixed_point import Rounding
from p2pfl_torrent.core.terms.genesis import RoundTerms, Terms
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.wording import describe_unsummed, named, some_of

SHALLOW_SHARE = 0.03  # of an update's bytes; between four layers and ``MIN_AVERAGE_DEPTH``
SHALLOW_ROUNDS = 4  # in a row; the first rounds still find out what the links carry
CARRIED_OVER = " Its next update will include the training that was left out."


def round_warnings(
    report: RoundReport,
    terms: Terms,
    local: PeerId,
    live: Mapping[PeerId, int],
    num_chunks: int,
    stuck: Collection[PeerId] = (),
    *,
    is_new: bool = False,
    allows_empty: bool = False,
    keeps_training: bool = True,
) -> Iterator[WarningIssued]:
    """Yield the warnings of a finished round.

    Args:
        live: the live members, with the round from which each is waited for. One of them that has
            no update had no data, which is no fault.
        stuck: the members whose programs give no sign of work.
        is_new: whether this is the peer's first round in the swarm.
        allows_empty: whether it is normal that no site has trained in a round.
        keeps_training: whether the peer still has what it has trained in the round.
    """
    for member in sorted(stuck):
        message = (
            f"In round {report.round}, the swarm goes on without {member}, whose program is stuck "
            "or keeps failing, or whose disk is full. That site's output has the details."
        )
        yield WarningIssued(f"{member} is stuck", message)
    report = replace(report, owners=tuple(o for o in report.owners if o.owner not in stuck))
    if is_new and report.late and live.get(local, 0) > report.round:
        message = (
            f"In round {report.round}, the others did not wait for this peer, which had just "
            f"joined. They wait for it from round {live[local]} on."
        )
        yield WarningIssued("late return", message)
        report = replace(report, late=False)
    if allows_empty and not report.solo and set(_lacking_data(report, terms, live)) == set(live):
        return
    for topic, problem in _problems(report, terms, local, live, num_chunks, keeps_training):
        yield WarningIssued(topic, f"In round {report.round}, {problem}")


def secure_sum_warnings(round: int, rounding: Rounding, total: int) -> Iterator[WarningIssued]:
    """Yield the warnings about this peer's masked update.

    Args:
        total: the weight of the round's sums; 1 if it is not known.
    """
    if rounding.cut:
        message = (
            f"In round {round}, changes of {some_of(sorted(rounding.cut))} were cut, so the "
            "average has too little of them. Raise federate.secure_range at every peer."
        )
        yield WarningIssued("values cut", message)
    if rounding.mostly_lost:
        message = (
            f"In round {round}, most changes of {some_of(rounding.mostly_lost)} were rounded to 0, "
            "so the swarm does not learn them. Lower federate.secure_range at every peer."
        )
        yield WarningIssued("rounded to zero", message)
    if rounding.weight < total < 2 * rounding.weight:
        message = (
            f"In round {round}, this site has {rounding.weight / total:.0%} of the weight in the "
            "sum, so the average reveals most of its update. Pass a smaller num_samples, or agree "
            "on one value for all sites."
        )
        yield WarningIssued("largest site", message)


def _problems(
    report: RoundReport,
    terms: Terms,
    local: PeerId,
    live: Mapping[PeerId, int],
    num_chunks: int,
    keeps_training: bool,
) -> Iterator[tuple[str, str]]:
    if report.is_idle and is_unlimited(report.total_rounds):
        return  # a service cannot choose when its data arrive
    if report.solo:
        advice = (
            "Start the others, or raise federate.wait_timeout to wait longer for them. To end with "
            "the last average instead, create the file go-on in the state directory."
            if terms.rounds.client_num > 1
            else "The run needs a second peer. To train alone, set bittorrent.enable: false."
        )
        left = f"fewer than {terms.rounds.min_members} members were left"
        yield "solo round", f"{left}, so nothing was averaged. {advice}"
    elif report.untouched == num_chunks and (resting := _lacking_data(report, terms, live)):
        yield "too few with data", _describe_resting(resting, report, terms, local)
    elif report.untouched == num_chunks:
        yield "no average", f"nothing was averaged, because {_too_few(terms)}. {_advice(terms)}"
    else:
        if report.untouched:
            share = f"{report.untouched} of {num_chunks} chunks of the model"
            yield "partial average", f"{share} got no average: {_too_few(terms)}. {_advice(terms)}"
        yield from _missing_updates(report, terms, local, live, keeps_training)
        if report.unsummed and not (terms.privacy and terms.privacy.noise_multiplier):
            advice = "Tell those sites, and set federate.secure_absent to 0 in the next run."
            yield "unsummed members", f"{describe_unsummed(report.unsummed)}. {advice}"
    if report.doubtful:
        yield (
            "too few to compare",
            f"{terms.aggregator} had too few updates to keep out those of federate.byzantine "
            "dishonest members. Keep more members running.",
        )
    if report.attested is False and MODES[terms.mode].has_common_model:
        yield (
            "unconfirmed weights",
            "this peer caught up with weights that no quorum of the members has confirmed. "
            "Compare the model_hash in this round's report with that at the other sites.",
        )


def _describe_resting(
    resting: list[PeerId], report: RoundReport, terms: Terms, local: PeerId
) -> str:
    """Say why nothing was averaged in a round that these members have sat out."""
    least = terms.least_updates()
    if terms.secure_sums is not None and local in resting and report.num_samples:
        return (
            f"nothing was averaged, because a secure sum needs {least} sites, and this site could "
            "not mask its update with so many: a site has restarted in that round, or has not "
            "answered in time. The round's training is lost. Look at the other sites' output."
        )
    names = ["this site" if peer == local else peer for peer in resting]
    rule = terms.aggregator if terms.secure_sums is None else "a secure sum"
    advice = "" if terms.secure_sums is None else ", or raise federate.secure_absent in a new run"
    return (
        f"nothing was averaged, because {named(names)} had no update, as with num_samples 0 or "
        f"after a restart, and {rule} needs {least}. Train at more sites in each round{advice}."
    )


def _lacking_data(report: RoundReport, terms: Terms, live: Mapping[PeerId, int]) -> list[PeerId]:
    """Return the members that have sat the round out, if the others were too few without them."""
    expected = {each.owner for each in report.owners if each.status not in ("absent", "excused")}
    resting = [peer for peer in sorted(live) if live[peer] > report.round and peer not in expected]
    return resting if len(live) - len(resting) < terms.least_updates() <= len(live) else []


def _too_few(terms: Terms) -> str:
    if (least := terms.least_updates()) > 1:
        rule = terms.aggregator if terms.secure_sums is None else "a secure sum"
        return f"{rule} needs {least} updates, and fewer came in time"
    return "no usable update came in time"


def _advice(terms: Terms) -> str:
    """Name the setting that has ended a round before everything had arrived."""
    less = "at every peer, or let the slow peers train less in a round."
    if terms.rounds.is_set("exchange_timeout"):
        return f"Raise the deadline {less}"
    if terms.rounds.is_set("quorum"):
        return f"Since federate.quorum is set, set a long deadline {less}"
    if terms.rounds.is_set("train_timeout"):
        return f"Raise federate.train_timeout {less}"
    return "No deadline is set, so a site was cut off or stood still: look at the sites' output."


def _missing_updates(
    report: RoundReport,
    terms: Terms,
    local: PeerId,
    live: Mapping[PeerId, int],
    keeps_training: bool,
) -> Iterator[tuple[str, str]]:
    is_hidden = terms.privacy is not None or terms.secure_sums is not None
    goes_on = report.next_round <= report.total_rounds
    may_carry = MODES[terms.mode].has_common_model and goes_on and not is_hidden
    carried = CARRIED_OVER if may_carry and keeps_training else ""
    if report.late and live.get(local, 0) > report.round:
        cause = "the others did not wait for this peer, which had been away"
        yield "late return", f"{cause}. They wait for it from round {live[local]} on.{carried}"
    elif report.late:
        late = "this peer's update came too late for the average."
        if report.closed_by == TAKEN:  # it does not know whether its update has counted
            late = "this peer came too late for the average, and took the others' model."
        if terms.secure_sums is not None and terms.rounds.has_deadline:
            late += " With secure sums, a site that is too slow counts in no round."
        yield "late update", f"{late}{carried} {_advice(terms)}"
    for own in report.owners if MODES[terms.mode].has_common_model else ():
        # An update is also complete if its site's former key has counted in the other chunks.
        if own.owner == local and own.status in ("repeated", "complete") and own.chunks < own.total:
            counted = f"this peer's update has counted in {own.chunks} of {own.total} chunks"
            yield "repeated update", f"{counted}. {FORMER_KEY}"
    account = account_of(report)
    running = live.keys() - {local}
    slow = account.sites(Outcome.TOO_LATE).intersection(running)
    how = "in time" if slow else "in time, except for a part that has counted"
    if report.below_min_completion:
        # A chunk without any average is no sign that an update was slow.
        short = {o.owner for o in report.owners if o.chunks + report.untouched < o.total}
        slow |= account.sites(Outcome.IN_PART).intersection(running, short)
    if slow:
        names = named(sorted(slow))
        yield "slow members", f"the updates of {names} did not arrive {how}. {_advice(terms)}"
    gone = account.sites(Outcome.IN_PART, Outcome.TOO_LATE, Outcome.LEFT, Outcome.AWAY)
    absent = sorted(gone.difference(live, [local]))
    if (unknown := min(report.never_joined, report.expected - report.members)) > 0:
        absent.append(f"{unknown} that never joined")
    if absent:
        yield (
            "absent members",
            f"the average lacks members that were not running: {named(absent)}. The model does "
            "not learn from their data until they are started, or their links work again.",
        )
    if invalid := account.sites(Outcome.UNUSABLE) - {local}:
        yield (
            "unusable updates",
            f"chunks of the updates of {named(sorted(invalid))} were left out, because their "
            "values were invalid, or belong to a model that this peer could not download. Look at "
            "the logs of those sites.",
        )


class ShallowUpdates:
    """Counts the rounds in a row in which little of each member's update has counted."""

    def __init__(self, local: PeerId, layout: Layout, terms: RoundTerms) -> None:
        self._local = local
        self._is_depth_chosen = bool(layout.compression.progressive_share)
        self._has_deadline = terms.is_set("exchange_timeout")
        self._rounds: dict[PeerId, int] = {}

    def warnings(self, report: RoundReport) -> Iterator[WarningIssued]:
        """Count a finished round, and yield a warning if a member has been shallow for too long."""
        if self._is_depth_chosen or not report.counted:
            return
        shallow = (each for each in report.owners if each.merged and each.depth < SHALLOW_SHARE)
        self._rounds = {each.owner: self._rounds.get(each.owner, 0) + 1 for each in shallow}
        members = [member for member, count in self._rounds.items() if count >= SHALLOW_ROUNDS]
        if not members:
            return
        names = named(["this site" if member == self._local else member for member in members])
        deadline = ", and raise the deadline" if self._has_deadline else ""
        message = (
            f"In rounds {report.round - SHALLOW_ROUNDS + 1} to {report.round}, a slow link has "
            f"let less than {SHALLOW_SHARE:.0%} of the updates of {names} count, so the model may "
            "learn too little from that data. To wait for more in the next run, set "
            f"chunk.progressive_share to 0.05 at every peer{deadline}."
        )
        yield WarningIssued("shallow updates", message)
