"""A peer does not wait for downloads of start weights that would probably be in vain."""

import math
from unittest.mock import AsyncMock, Mock

import pytest

from p2pfl_torrent.core.round import model_downloads

TIMEOUT = 4.0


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
