"""A site without the kernels learns of them once, and only if they would pay."""

from types import SimpleNamespace

import pytest
from torch import nn

from p2pfl_torrent.core.model import kernels
from p2pfl_torrent.kernels import loading, savings
from tests.peer.sites import Sites


def advice_by_round(computing, *, training, waiting, total):
    timer = SimpleNamespace(seconds=0.0)
    advice = savings.KernelAdvice(timer)
    found = {}
    for round, seconds in enumerate(computing, 1):
        timer.seconds += seconds
        ended = round * (training + waiting)
        if message := advice.review(ended - waiting, ended, total):
            found[round] = message
    return found


def test_the_advice_comes_once_with_the_gain_and_the_command():
    found = advice_by_round([30, 30, 30], training=20, waiting=40, total=10)

    assert list(found) == [2]
    assert "about 30% of its time, or 3 min" in found[2]
    assert "pip install 'numba" in found[2]


@pytest.mark.parametrize(
    ("computing", "training", "waiting", "total"),
    [([30, 30], 600, 40, 100), ([3, 3], 2, 4, 10), ([30, 1], 20, 40, 100), ([30, 30], 60, 1, 100)],
    ids=["long training", "short run", "only the first round", "overlap"],
)
def test_a_small_gain_is_not_mentioned(computing, training, waiting, total):
    assert not advice_by_round(computing, training=training, waiting=waiting, total=total)


@pytest.mark.real_time
async def test_each_site_without_numba_is_advised(tmp_path, monkeypatch):
    monkeypatch.setattr(kernels, "_installed", {})
    monkeypatch.delenv(loading.SWITCH_VARIABLE, raising=False)
    monkeypatch.setattr(loading, "has_numba", lambda: False)
    monkeypatch.setattr(savings, "NOTABLE_SECONDS", 0.0)
    monkeypatch.setattr(savings, "NOTABLE_SHARE", 0.0)
    sites = Sites(tmp_path, 2, {"federate": {"mode": "auto", "total_round_num": 3}})

    await sites.run(nn.Linear(1000, 600))

    assert len(sites.warned("Compiled kernels would save")) == 2
