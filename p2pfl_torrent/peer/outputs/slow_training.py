"""Finds the sites for which ``federate.min_work`` would help, and the one where it costs most."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from statistics import median_low
from typing import NamedTuple

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.route import Route
from p2pfl_torrent.core.exchange.short_rounds import MIN_STEPS, allowed_delay, other_trainers
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import SlowTraining, WarningIssued

LEAST_WAIT = 60.0  # seconds in all
LEAST_SHARE = 1 / 3  # of the run's time
LEAST_ROUNDS = 3  # so that a site's warming up, or one hiccup, causes no advice

LARGEST_SITE = (
    "This site has over half of all samples, and ends rounds early. That can cost the model "
    "several points of accuracy. If that matters more than the time, remove federate.min_work here."
)


class _Round(NamedTuple):
    training: float  # seconds at this site
    seconds: float
    counted: Collection[PeerId]


class SlowTrainings:
    """Measures by how much each member's training delays the rounds.

    It assumes that the other sites count their steps as this one does.

    Args:
        may_advise: whether the key is unset, and fits the other settings.
    """

    def __init__(self, state: ExchangeState, route: Route, *, may_advise: bool) -> None:
        self._state = state
        self._route = route
        self._may_advise = may_advise
        self._has_steps = False
        self._training_seconds = 0.0
        self._exchange_seconds = 0.0  # of the round before
        self._own_delay = 0.0
        self._others: set[PeerId] = set()
        self._shares: dict[PeerId, float] = {}  # of all samples, as far as they are known
        self._waited: defaultdict[PeerId, float] = defaultdict(float)
        self._slow_rounds: Counter[PeerId] = Counter()
        self._unjudged: list[_Round] = []
        self._rounds = 0
        self._seconds = 0.0
        self._has_advised = False

    def end_training(self, now: float, planned_steps: int) -> None:
        """Record that the program calls ``exchange``."""
        state = self._state
        self._has_steps |= planned_steps > 2 * MIN_STEPS
        if not (self._may_advise and self._has_steps):
            return
        self._training_seconds = now - state.opened_at
        self._others = other_trainers(state, self._route)
        updates = (state.registry.find(member, state.round) for member in self._others)
        due_at = median_low([now, *(now if each is None else each.seen_at for each in updates)])
        # A slow link may have made this site begin late, by its last exchange at most.
        self._own_delay = min(now - due_at - self._exchange_seconds, self._training_seconds)

    def review(self, report: RoundReport, total: int) -> Iterator[SlowTraining | WarningIssued]:
        """Count a finished round of ``total``, and yield what the user should know."""
        if not (report.steps_done or (self._may_advise and self._has_steps)):
            return
        self._shares |= self._shares_in(report)
        if report.steps_done:
            if self._has_most_data(self._state.local):
                yield WarningIssued("short rounds at the largest site", LARGEST_SITE)
            return
        self._count_delays(report)
        for member, waited in sorted(self._waited.items(), key=lambda item: -item[1]):
            is_lasting = self._slow_rounds[member] >= min(LEAST_ROUNDS, total)
            is_costly = waited > max(LEAST_WAIT, LEAST_SHARE * self._seconds)
            is_small = member in self._shares and not self._has_most_data(member)
            if is_lasting and is_costly and is_small and not self._has_advised:
                self._has_advised = True
                yield SlowTraining(member, self._rounds, self._seconds, waited)

    def with_advice(self, warning: WarningIssued, report: RoundReport) -> WarningIssued:
        """Name the key in a warning about members that have missed a deadline, if it would help."""
        local = self._state.local
        # A member whose manifest has arrived had finished its training.
        unseen = self._others.intersection(report.lacking) - self._state.registry.publishers(
            report.round
        )
        late = {"late update": {local}, "slow members": unseen, "no average": {local, *unseen}}
        advice = self._advice_for(late.get(warning.topic, ()))
        return WarningIssued(warning.topic, warning.message + advice)

    def _advice_for(self, late: Collection[PeerId]) -> str:
        state = self._state
        late = [member for member in late if not self._has_most_data(member)]
        if not (self._may_advise and self._has_steps and state.round_terms.has_deadline):
            return ""
        if state.local in late and self._own_delay > allowed_delay(state):
            return " With federate.min_work: 0.1, this site would end its rounds early instead."
        if any(each != state.local and not state.seen.downlinks.get(each) for each in late):
            return " A slow machine with less than half of the data can lower federate.min_work."
        return ""

    def _has_most_data(self, member: PeerId) -> bool:
        return self._shares.get(member, 0.0) > 0.5

    def _shares_in(self, report: RoundReport) -> dict[PeerId, float]:
        """Return the members' shares of all samples, from the round's manifests."""
        state = self._state
        manifests = [each.manifest for each in state.registry]
        manifests = [each for each in manifests if each.round == report.round]
        own = report.num_samples if state.terms.privacy is None else 1
        if state.layout.is_masked:  # only the weights of the sums are known
            sums = [each.header.num_samples for each in manifests if each.has_averages]
            if not sums or report.untouched:
                return {}
            return {state.local: own / (max(sums) + (0 if state.local in report.counted else own))}
        sizes = {each.owner: each.header.num_samples for each in manifests if not each.has_averages}
        sizes[state.local] = own
        # A member whose size is unknown counts with the mean of the others.
        total = sum(sizes.values()) * max(1.0, len(state.live) / len(sizes))
        return {member: size / total for member, size in sizes.items() if size}

    def _count_delays(self, report: RoundReport) -> None:
        local = self._state.local
        activities = self._state.pace.activities
        announced = (member for member in self._others if member in activities)
        usual: dict[PeerId, float] = {each: activities[each].usual_seconds for each in announced}
        seconds = self._training_seconds + report.seconds
        this_round = _Round(self._training_seconds, seconds, report.counted)
        unjudged, self._unjudged = self._unjudged, []
        if usual and usual.keys() == self._others and all(usual.values()):
            # In long rounds, the members announce how long they train.
            for each in (*unjudged, this_round):
                middle = median_low([each.training, *usual.values()])
                delays = {
                    member: min(time, each.seconds) - middle for member, time in usual.items()
                }
                self._add_delays(delays | {local: each.training - middle}, each)
        elif self._state.layout.is_masked and self._own_delay <= 0:
            self._unjudged = [this_round]  # no manifest shows who was early, so wait for the times
        else:
            self._add_delays({local: self._own_delay}, this_round)
        self._rounds += 1
        self._seconds += seconds
        self._exchange_seconds = report.seconds

    def _add_delays(self, delays: dict[PeerId, float], round: _Round) -> None:
        for member in delays.keys() & set(round.counted):
            self._waited[member] += max(0.0, delays[member])
            self._slow_rounds[member] += delays[member] > LEAST_SHARE * round.seconds
