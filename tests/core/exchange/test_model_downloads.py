"""A peer does not wait for downloads of start weights that would probably be in vain."""

import math
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from p2pfl_torrent.core.round import model_downloads

TIMEOUT = 4.0


@pytest.mark.parametrize(("completeness", "attempts"), [(1.0, 2), (0.9, 1)])
async def test_only_a_cut_transfer_pauses_downloads(completeness, attempts, monkeypatch):
    monkeypatch.setattr(model_downloads, "transfer_seconds", lambda _, size, share: TIMEOUT * share)
    context = Mock(storage=AsyncMock())
    context.plan.state.nbytes = 1000
    life = Mock()
    life.runtime.now.side_effect = count()  # a download takes a second
    life.machine.state.picker.total_rate.return_value = 1000
    downloads = model_downloads.ModelDownloads(context, life)

    for round in (1, 2):
        close = SimpleNamespace(
            round=round, closed_by="deadline", completeness=completeness, contributions=()
        )
        await downloads.fetch_start(close, b"start", ["a"])

    assert context.storage.fetch_start.await_count == attempts


@pytest.mark.parametrize(
    ("holders", "has_deadline", "expected"),
    [
        (["slow"], True, False),
        (["slow", "local"], True, False),
        (["slow", "also slow"], True, True),
        (["slow", "unmeasured"], True, True),
        (["slow"], False, True),
    ],
)
def test_holders_must_together_send_a_model_within_the_deadline(
    holders, has_deadline, expected, monkeypatch
):
    monkeypatch.setattr(model_downloads, "transfer_seconds", lambda _, size, share: TIMEOUT * share)
    context = Mock(local="local")
    context.plan.state.nbytes = 1000
    life = Mock()
    life.round_terms.has_deadline = has_deadline
    rates = {"slow": 200, "also slow": 100}
    life.machine.state.picker.rate_of = lambda peer: rates.get(peer, math.inf)

    assert model_downloads.ModelDownloads(context, life).can_send_in_time(holders) == expected


@pytest.mark.parametrize(("size", "is_tried"), [(800, True), (801, False)])
async def test_a_patch_must_also_fit_into_the_deadline(size, is_tried, monkeypatch):
    monkeypatch.setattr(model_downloads, "transfer_seconds", lambda _, size, share: TIMEOUT * share)
    life = Mock(runtime=AsyncMock())
    life.machine.state.picker.rate_of.return_value = 200

    await model_downloads.ModelDownloads(Mock(), life).patch_start(b"start", ["a"], size)

    assert life.runtime.fetch_by_patches.await_count == is_tried
