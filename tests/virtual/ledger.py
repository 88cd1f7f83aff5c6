"""A model from which one can read how much each training has counted, without the library."""

from collections.abc import Collection, Iterator, Mapping

import numpy as np

from tests.virtual.cases import Case

TENSORS = ("a", "b")
STEP = 0.01  # what a training adds to its values
TOLERANCE = 0.002  # of a share; secure sums round
LAYER_BIAS = 0.03  # of the mean share, beside its sampling error; the least share is 0.1

Weights = Mapping[str, np.ndarray]


def samples_of(site: int) -> int:
    return 10 * (site + 1)


class Ledger:
    """Gives each site and round their own values, spread over the model, which only they change.

    After FedAvg, these values have moved by ``STEP`` times the site's share of the samples. An
    outer step with Nesterov's momentum multiplies that by a factor for each round.

    Attributes:
        trainers: the sites that have begun to train each round.
    """

    def __init__(self, case: Case) -> None:
        self._case = case
        self._sites = len(case.trainings)
        self._rounds = case.rounds
        self.trainers: dict[int, set[int]] = {round: set() for round in range(1, case.rounds + 1)}
        self._work: dict[int, dict[int, float]] = {round: {} for round in self.trainers}

    def samples_of(self, site: int) -> int:
        return samples_of(site)

    def start_weights(self, site: int) -> dict[str, np.ndarray]:
        if self._case.task == "ledger from zero":
            return {name: np.zeros(self._case.values, np.float32) for name in TENSORS}
        rng = np.random.default_rng(0 if self._case.uses_init else site)
        return {name: rng.random(self._case.values, np.float32) for name in TENSORS}

    def train(self, start: Weights, site: int, round: int, steps: int) -> dict[str, np.ndarray]:
        """Return a copy of the weights after so many steps of a training."""
        self.trainers[round].add(site)
        # A codec could round the marks of a few steps away.
        parts = 1 if self._case.task == "ledger from zero" else self._case.steps / steps
        trained = {name: start[name].copy() for name in TENSORS}
        for values in trained.values():
            values[self._places(site, round)] += STEP / parts
        return trained

    def change_of(self, site: int, round: int) -> dict[str, np.ndarray]:
        """Return what a whole training adds to the weights."""
        change = np.zeros(self._case.values)
        change[self._places(site, round)] = STEP
        return dict.fromkeys(TENSORS, change)

    def note_short_round(self, site: int, round: int, share: float) -> None:
        """Record that a site has ended a round after this share of its steps."""
        self._work[round][site] = min(share, self._work[round].get(site, 1))

    def errors(
        self,
        final: Weights,
        round: int,
        excused: Collection[int] = (),
        lost: Collection[int] = (),
        has_layers: bool = False,
    ) -> Iterator[str]:
        """Describe where a model differs from FedAvg in the trainings of a round.

        Args:
            excused: sites that may be missing, which raises the shares of the others. A training
                of an earlier round may also count in this one, which lowers them.
            lost: rounds without an average, which take no outer step.
            has_layers: whether `auto` has rounded values for a link that seemed slow.
        """
        change = self._change(final)
        later_steps = sum(later not in lost for later in range(round + 1, self._rounds + 1))
        change /= sum(self._case.momentum**power for power in range(later_steps + 2))
        trainers = self.trainers[round]
        weight_of = (lambda site: 1) if self._case.has_noise else samples_of
        for site in sorted(set(range(self._sites)) - set(excused)):
            least = most = 0.0
            if site in trainers:
                own = weight_of(site)
                least = own / sum(map(weight_of, trainers | set(excused)))
                most = own / sum(map(weight_of, trainers - set(excused)))
                # A short round has less training, and may have more weight. After a restart, either
                # attempt may count.
                work = self._work[round]
                others_work = min((work[each] for each in work if each != site), default=1)
                least *= work.get(site, 1) * others_work**0.5
                most /= work.get(site, 1) ** 0.5
            shares, tolerance = change[:, self._places(site, round)] / STEP, TOLERANCE
            if self._case.has_noise:
                shares, tolerance = shares.mean(), 5 * TOLERANCE
            elif has_layers:
                shares, tolerance = shares.mean(), LAYER_BIAS + 4 * shares.std() / shares.size**0.5
            if not least - tolerance <= shares.min() <= shares.max() <= most + tolerance:
                yield (
                    f"s{site} has a share of {shares.min():.3f} to {shares.max():.3f} in round "
                    f"{round}, and {least:.3f} with FedAvg"
                )

    def shares(self, final: Weights, round: int) -> list[np.ndarray]:
        """Return, for each site, how much its training of a round has counted in each value."""
        change = self._change(final)
        return [change[:, self._places(site, round)] / STEP for site in range(self._sites)]

    def marks(self, model: Weights, site: int, round: int) -> np.ndarray:
        """Return the values of a model that only this training changes."""
        return np.concatenate([model[name][self._places(site, round)] for name in TENSORS])

    def _change(self, final: Weights) -> np.ndarray:
        starts = map(self.start_weights, range(self._sites))
        changes = (np.stack([final[name] - each[name] for name in TENSORS]) for each in starts)
        return min(changes, key=lambda each: np.abs(each).sum())  # any site may be the founder

    def _places(self, site: int, round: int) -> slice:
        return slice((round - 1) * self._sites + site, None, self._sites * self._rounds)
