"""Sites agree on what their values mean: ``same``, a model's labels, and constant buffers."""

import re
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

from p2pfl_torrent import (
    AsyncPeer,
    ConfigError,
    GenesisMismatchError,
    P2PFLError,
    Peer,
    UpdateError,
)
from p2pfl_torrent.config import PeerConfig, explain_differences
from p2pfl_torrent.config.own_values import own_value
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import encode_terms
from p2pfl_torrent.peer.model.same_values import meanings
from tests.peer.sites import Sites, are_equal, merged, nudge

NAMES = ["benign", "malignant"]
AUTO = {"federate": {"mode": "auto"}}


def classifier(names=("LABEL_0", "LABEL_1")):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    model.config = SimpleNamespace(id2label=dict(enumerate(names)))
    return model


@pytest.mark.thorough
async def test_only_the_site_with_other_values_is_stopped(tmp_path):
    sites, same = Sites(tmp_path, 2, AUTO), {"columns": ["age", "sex"]}
    odd = [
        (NAMES, {"columns": ["sex", "age"]}, r'columns is \["sex", "age"\] here and \["age", '),
        (NAMES, None, "columns is unset here"),
        (NAMES[::-1], same, 'id2label is {0: "malignant", 1: "benign"} here'),
    ]

    async def train(site, round):
        await nudge(site, round)
        config = merged(sites.settings, {"network": {"bootstrap": list(site.peer.addrs)}})
        for names, own, text in odd if (site.number, round) == (0, 1) else ():
            with pytest.raises(GenesisMismatchError, match=f"{text}.*agree on these values"):
                await AsyncPeer(config, classifier(names), same=own).__aenter__()

    first, second = await sites.run(classifier(NAMES), train, options=lambda _: {"same": same})
    assert are_equal(first.final, second.final)
    assert not sites.warnings
    config = merged(sites.settings, {"storage": {"state_dir": str(sites.state_dir(0))}})
    with pytest.raises(P2PFLError, match="columns is"):  # nor may they change at a restart
        await AsyncPeer(config, classifier(NAMES), same=odd[0][1]).__aenter__()


@pytest.mark.parametrize(
    ("count", "shown"), [(12, '"class 6", "class 7"'), (900, '900 entries, .* 129 is "class 128"')]
)
def test_a_long_value_is_shown_at_its_site_and_sent_as_a_hash(count, shown):
    def terms(count):
        compared = meanings({"classes": [f"class {n}" for n in range(count)]}, {})
        spec = ModelSpec((TensorSpec("w", "F32", (2, 2)),), compared=compared)
        config = PeerConfig().checked()
        return swarm_terms(config, spec)

    assert re.search(shown, explain_differences(terms(count), terms(count - 1)))
    assert b"class 0" not in encode_terms(terms(count))


def test_the_samples_of_long_values_differ_in_the_range_of_a_renamed_entry():
    def samples(name):
        classes = [name if n == 40 else f"class {n}" for n in range(100)]
        [(_, hashed)] = meanings({"classes": classes}, {})
        return set(own_value(hashed).split(", "))

    [differing] = samples("cat") - samples("dog")
    assert "33 to 48" in differing


@pytest.mark.thorough
async def test_a_run_that_is_stored_without_them_continues(tmp_path):
    sites = Sites(tmp_path, 2, AUTO)
    await sites.run(classifier())
    sites.settings["federate"]["total_round_num"] = 3
    first, _ = await sites.run(classifier(NAMES), options=lambda _: {"same": {"unit": "mg"}})
    assert {round: len(report.counted) for round, report in first.reports.items()} == {3: 2}
    assert len(sites.warnings) == len(sites.warned("in same=, so the sites' values are not")) == 2


@pytest.mark.parametrize(
    ("second", "settings", "same"),
    [
        (classifier(), {}, None),
        (classifier(["cat", "dog"]), {"chunk": {"exclude": ["1.*"]}}, None),
        (classifier(["gutartig", "bösartig"]), {}, {"id2label": None}),
    ],
    ids=["placeholders", "private heads", "turned off"],
)
async def test_labels_that_need_not_be_equal(tmp_path, second, settings, same):
    sites, models = Sites(tmp_path, 2, AUTO, settings), [classifier(NAMES), second]
    first, _ = await sites.run(models.__getitem__, options=lambda _: {"same": same})
    assert len(first.reports[2].counted) == 2
    assert not sites.warnings


def test_values_are_compared_whatever_their_types_and_sizes():
    def count(*values):
        return len({meanings({"x": value}, {}) for value in values})

    words = {f"word {k}": k for k in range(5000)}
    assert count(NAMES, tuple(NAMES), np.array(NAMES), pd.Index(NAMES)) == 1
    assert count(range(2), torch.arange(2.0)) == count({0: "é"}, {"0": "e\u0301"}) == 1
    assert count(words, dict(reversed(words.items())), words | {"word 4999": 0}) == 2
    assert count(pd.Series([1, 2], NAMES), pd.Series([1, 2], NAMES[::-1])) == 2


@pytest.mark.parametrize("same", [NAMES, {1: 2}, {"x": set(NAMES)}, {"x": object()}])
def test_what_cannot_be_compared_is_refused(same):
    with pytest.raises(ConfigError, match=r"^same"):
        Peer({}, classifier(), same=same)


@pytest.mark.thorough
async def test_a_site_is_stopped_if_joining_replaces_its_constants(tmp_path):
    def module(number):
        loss = nn.Module()
        loss.register_buffer("weight", torch.tensor([0.5, 2.0 * number]))
        model = nn.ModuleDict({"net": nn.utils.spectral_norm(nn.Linear(4, 2)), "loss": loss})
        model.register_buffer("average", torch.randn(2))
        model.register_buffer("table", torch.arange(3.0) + 1e-6 * number)
        return model

    async def train(site, round):
        await nudge(site, round)
        site.model.average += 1

    with pytest.raises(BaseExceptionGroup) as raised:
        await Sites(tmp_path, 2, AUTO).run(module, train)
    assert raised.group_contains(UpdateError, match="values of loss.weight by.*chunk.exclude")
