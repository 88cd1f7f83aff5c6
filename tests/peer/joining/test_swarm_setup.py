"""Swarms started by released versions keep their terms for the same configuration and model."""

import json
from typing import Any

import pytest
from torch import nn

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.terms.genesis import decode_terms
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.learning.architecture import architecture_of
from p2pfl_torrent.learning.state import describe, snapshot
from p2pfl_torrent.peer.joining.swarm_setup import SwarmSetup, make_setup

# The format without buffers, for the network below.
TENSORS = [
    ["0.weight", "F32", [16, 8]],
    ["0.bias", "F32", [16]],
    ["1.weight", "F32", [16]],
    ["1.bias", "F32", [16]],
    ["1.running_mean", "F32", [16]],
    ["1.running_var", "F32", [16]],
    ["1.num_batches_tracked", "I64", []],
    ["3.weight", "F32", [2, 16]],
    ["3.bias", "F32", [2]],
]
FINGERPRINT = "9ca1872c70cfabc5113e5e88f99030aadcd8db792222cbdcbadd1be8a35d8b62"
TERMS = {
    "name": "swarm",
    "mode": "swarm",
    "aggregator": "fedavg",
    "seed": 0,
    "model": json.dumps([FINGERPRINT, len(TENSORS), TENSORS], separators=(",", ":")),
    "layout": "f768063c8c4651e8f2cf538f42725ac2e49a0e0c3358ce983244bb09c2815526",
    "topology": {"type": "mesh", "connections": 3, "arity": 2, "custom_graph": [], "members": []},
    "rounds": {
        "total": 10,
        "client_num": 2,
        "min_members": 2,
        "join_timeout": 120.0,
        "train_timeout": 3600.0,
        "exchange_timeout": 600.0,
        "quorum": 0.5,
        "min_completion_ratio": 0.8,
        "max_staleness": 2,
        "fill_max_age": 5,
        "max_num_samples": 10000000,
        "fill_decay": 0.7,
    },
}


def setup_for(*, use_old_rules: bool = False, **values: Any) -> SwarmSetup:
    network = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
    spec = describe(network)
    recorded = {"federate__mode": "swarm", "federate__join_timeout": 120}
    return make_setup(
        PeerConfig().with_values(security__admission="open", **recorded | values),
        spec,
        architecture_of(network, spec),
        snapshot(network, spec),
        RunRules(knows_buffers=not use_old_rules),
    )


@pytest.mark.parametrize(
    ("values", "terms"),
    [
        ({"chunk__compression": "int8"}, {"compression": "int8"}),
        ({"chunk__compression": "topk"}, {"compression": "topk:0.1"}),
        ({"federate__aggregator": "fedadam"}, {"aggregator": "fedadam"}),
    ],
)
def test_the_terms_of_an_old_swarm_are_reproduced(
    values: dict[str, Any], terms: dict[str, str]
) -> None:
    kept = decode_terms(json.dumps({**TERMS, **terms}).encode())
    assert setup_for(**values).terms != kept
    assert setup_for(use_old_rules=True, **values).terms == kept


def test_plain_terms_are_the_same_with_old_rules() -> None:
    assert setup_for().terms == decode_terms(json.dumps(TERMS).encode())


def test_only_an_old_swarm_has_optimizer_state_for_buffers() -> None:
    names = [
        {tensor.name for tensor in each.spec.tensors if "running_var" in tensor.name}
        for each in (
            setup_for(federate__aggregator="fedadam"),
            setup_for(federate__aggregator="fedadam", use_old_rules=True),
        )
    ]
    assert names[0] == {"1.running_var"}
    assert names[1] == {"1.running_var", "1.running_var:m", "1.running_var:v"}
