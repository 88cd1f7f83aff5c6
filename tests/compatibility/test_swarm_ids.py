"""The same settings give the same terms in every release, so that stored swarms keep their ids."""

import hashlib
import json
from pathlib import Path

import pytest

from p2pfl_torrent.config import combine_sources
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import encode_terms

RECORDED = json.loads(Path(__file__).with_name("swarm_ids.json").read_text("utf-8"))
MODEL = ModelSpec(
    (
        TensorSpec("weight", "F32", (4000, 64)),
        TensorSpec("bias", "BF16", (64,)),
        TensorSpec("running_mean", "F32", (64,)),
    ),
    buffers=frozenset({"running_mean"}),
)


def hash_of_terms(settings):
    config = combine_sources(settings)
    terms = swarm_terms(config, MODEL)
    return hashlib.sha256(encode_terms(terms)).hexdigest()[:16]


@pytest.mark.parametrize("recorded", RECORDED)
def test_settings_give_their_recorded_terms(recorded):
    assert hash_of_terms(RECORDED[recorded]) == recorded
