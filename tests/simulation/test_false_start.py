"""A lead gains nothing if it signs true averages, but names start weights of its own."""

import numpy as np
import pytest

from p2pfl_torrent.config import config_warnings
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.simulation import Link
from p2pfl_torrent.simulation.run_settings import configure
from p2pfl_torrent.simulation.simulated_storage import StoredWeights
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
    warnings = " ".join(config_warnings(configure(settings)))
    assert not any(is_chosen)
    # Two members together still could.
    assert ("replace the model" in warnings) == (codec != "none")
