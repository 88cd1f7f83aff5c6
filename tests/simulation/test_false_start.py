"""A lead gains nothing if it signs true averages, but names start weights of its own."""

from itertools import count

import numpy as np
import pytest

from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.round.update_maker import UpdateMaker
from simulation import Link
from simulation.simulated_storage import SimulatedStorage, StoredWeights
from tests.simulation.test_progressive_rounds import FAST, REDUCE, Learner, unstarted


class Small(Learner):
    shape = (40, 50)


CHOSEN = {"w": np.full(Small.shape, 1000, np.float32)}
HASH = model_hash(ModelSpec((TensorSpec("w", "F32", Small.shape),)), CHOSEN)


@pytest.mark.parametrize(
    "defence", [{"federate.aggregator": "fedmedian"}, {"federate.clip_norm": 2.0}], ids=str
)
@pytest.mark.parametrize("codec", ["none", "int8", "fp16", "topk"])
def test_one_lead_cannot_choose_the_model(monkeypatch, defence, codec):
    sign, find = RoundMerger.sign, StoredWeights.find

    def sign_falsely(self, job, averages, start):
        return sign(self, job, averages, HASH if self._context.local == "0" else start)

    monkeypatch.setattr(RoundMerger, "sign", sign_falsely)
    monkeypatch.setattr(StoredWeights, "find", lambda s, h: CHOSEN if h == HASH else find(s, h))
    settings = {**REDUCE, **defence, "chunk.compression": codec}
    uplinks = {str(k): int(FAST / (100 if k else 1)) for k in range(5)}
    run = unstarted([Link(FAST, FAST)] * 5, settings, 1, learner=Small, uplinks=uplinks)
    run.run()
    is_chosen = [run.models[peer]["w"].mean() > 500 for peer in "1234"]
    assert not any(is_chosen)


def chosen_start(*, is_lower):
    """Return weights far from the true start, whose hash is lower or higher, and that hash."""
    spec = ModelSpec((TensorSpec("w", "F32", Small.shape),))
    true_hash = model_hash(spec, {"w": np.zeros(Small.shape, np.float32)})
    models = ({"w": np.full(Small.shape, value, np.float32)} for value in count(1000))
    weights = next(each for each in models if (model_hash(spec, each) < true_hash) == is_lower)
    return weights, model_hash(spec, weights)


def one_lead_of_four(seconds, rounds):
    """Return a run with clipping and a deadline, in which site 0 leads all chunks.

    Args:
        seconds: returns the time of a site's training in a round.
    """

    class Timed(Small):
        def training_seconds(self, round):
            return seconds(self.number, round)

    defence = {"federate.clip_norm": 2.0, "chunk.compression": "int8", "bittorrent.timeout": 4}
    uplinks = {str(k): int(FAST / (100 if k else 1)) for k in range(4)}
    links = [Link(FAST, FAST)] * 4
    return unstarted(links, REDUCE | defence, rounds, learner=Timed, uplinks=uplinks)


@pytest.mark.parametrize("is_lower", [False, True], ids=["higher hash", "lower hash"])
def test_a_lead_that_publishes_early_cannot_outvote_members_that_still_train(monkeypatch, is_lower):
    chosen, chosen_hash = chosen_start(is_lower=is_lower)
    make, sign, find = UpdateMaker.make, RoundMerger.sign, StoredWeights.find

    def make_falsely(self, round, base_hash, *rest, **options):
        named = chosen_hash if self._context.local == "0" else base_hash
        return make(self, round, named, *rest, **options)

    def sign_falsely(self, job, averages, start):
        return sign(self, job, averages, chosen_hash if self._context.local == "0" else start)

    monkeypatch.setattr(UpdateMaker, "make", make_falsely)
    monkeypatch.setattr(RoundMerger, "sign", sign_falsely)
    monkeypatch.setattr(
        StoredWeights, "find", lambda s, h: chosen if h == chosen_hash else find(s, h)
    )
    run = one_lead_of_four(lambda site, round: (0.1, 1, 9, 9)[site], rounds=1)
    run.run()
    assert all(abs(run.models[peer]["w"].mean()) < 1 for peer in "123")


@pytest.mark.parametrize(
    "late_sites", [(), (1, 3)], ids=["all on time", "one of each half is late"]
)
def test_two_halves_with_one_lead_regain_one_model(monkeypatch, late_sites):
    other, _ = chosen_start(is_lower=True)
    write_checkpoint = SimulatedStorage.write_checkpoint

    async def split(self, round, fill):
        result, model = await write_checkpoint(self, round, fill)
        is_apart = round == 1 and self._updates.name in "23"
        return result, self.save(round, other) if is_apart else model

    monkeypatch.setattr(SimulatedStorage, "write_checkpoint", split)
    run = one_lead_of_four(lambda site, round: 6 if round == 2 and site in late_sites else 1, 4)
    run.run()
    models = [{each.model_hash for each in run.outcomes if each.round == r} for r in (1, 3)]
    assert list(map(len, models)) == [2, 1]
