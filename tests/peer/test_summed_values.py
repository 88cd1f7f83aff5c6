"""A sum keeps what its values mean: their labels, masks and names."""

import enum
from collections import namedtuple

import numpy as np
import pandas as pd
import pytest
import torch

from p2pfl_torrent import Peer, SumError
from p2pfl_torrent.peer.sum_arguments import hash_labels
from tests.peer.sites import SECURE, Sites
from tests.peer.test_sum import AUTO, MODEL, outcome

TABLE = pd.DataFrame([[1, 2], [3, 4]], index=["f", "m"], columns=["healthy", "ill"])


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [AUTO, SECURE], ids=["auto", "masked"])
async def test_counts_in_another_order_are_refused_until_they_are_reindexed(tmp_path, settings):
    async def program(site):
        counts = pd.Series(["healthy"] * 3 + ["ill"] * [1, 2, 7][site.number]).value_counts()
        first = await outcome(site, {"diagnoses": counts})
        if site.number == 2 or settings is SECURE:
            assert "'diagnoses' has other labels" in first
        else:
            assert first["diagnoses"].tolist() == [6, 3]
        counts = counts.reindex(["healthy", "ill"], fill_value=0)
        total = await site.peer.sum({"diagnoses": counts if site.number else counts.to_numpy()})
        assert total["diagnoses"].tolist() == [9, 10]

    await (sites := Sites(tmp_path, 3, settings)).run(MODEL, program=program)
    assert len(sites.warned("whose 'diagnoses' has other labels")) == 2 * (settings is AUTO)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (TABLE, TABLE[::-1]),
        (TABLE, TABLE[["ill", "healthy"]]),
        (TABLE.unstack(), TABLE.T.unstack()),
        ([TABLE.sum()], [TABLE.sum()[::-1]]),
        (pd.Series([5, 2]), pd.Series([5, 2], index=[1, 0])),
        (namedtuple("Errors", "fp fn")(1, 2), namedtuple("Errors", "fn fp")(1, 2)),
    ],
)
def test_the_labels_of_every_axis_count(one, other):
    assert b"" != hash_labels(one) != hash_labels(other)


def test_the_type_of_a_numeric_label_does_not_count():
    indexes = [range(2), [0.0, 1.0], [False, True], pd.CategoricalIndex([0, 1])]
    assert len({hash_labels(pd.Series([5, 2], index=index)) for index in indexes}) == 1


def test_masked_and_huge_values_are_refused_and_any_string_is_a_name():
    masked = np.ma.masked_equal([1, -999], -999)
    huge = [torch.zeros(1).expand(1 << 45), np.broadcast_to(0, 1 << 45), [range(1 << 45)]]
    label = enum.Enum("Label", {"ILL": "ill"}, type=str).ILL
    with Peer({"bittorrent.enable": False}, MODEL) as peer:
        for value in (masked, [masked], masked[1]):
            with pytest.raises(SumError, match=r"filled\(0\)"):
                peer.sum({"x": value})
        for value in huge:
            with pytest.raises(SumError, match="300,000"):
                peer.sum({"x": value})
        values = {np.str_("healthy"): masked[:1], label: TABLE.convert_dtypes()}
        total = peer.sum(values, show={np.str_("score"): 1}, name=np.str_("counts"))
    assert (total["healthy"].tolist(), total["ill"].tolist()) == ([1], [[1, 2], [3, 4]])
