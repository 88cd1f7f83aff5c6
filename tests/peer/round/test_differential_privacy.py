"""Real peers with ``privacy.clip_norm`` and ``privacy.noise_multiplier``."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, PeerConfig, UpdateError
from p2pfl_torrent.core.privacy.accounting import PrivacyAccount
from p2pfl_torrent.core.user_events import ManifestSeen, RoundFinished
from p2pfl_torrent.store import StoreError, load_account
from tests.peer.round.test_modes import Flat, flat
from tests.peer.swarms import Member, all_done, swarm

pytestmark = pytest.mark.filterwarnings("ignore:The privacy account is lost")


def start_of(member: Member) -> Flat:
    """The weights that a member's round started from, as one vector."""
    return np.concatenate(
        [a.ravel() for a in member.swarm_member.start_weights().values()], dtype=float
    )


def clipped(change: Flat, norm: float) -> Flat:
    return change * min(1.0, norm / float(np.linalg.norm(change)))


@pytest.mark.parametrize("mode", ["swarm", "reduce"])
async def test_the_model_moves_by_the_mean_of_clipped_changes_and_noise(mode: str) -> None:
    starts: list[Flat] = []
    changes: list[Flat] = []

    async def record(member: Member, round: int) -> None:
        starts.append(start_of(member))
        changes.append(clipped(flat(member) - starts[-1], 2.0))

    async with swarm(
        2,
        before_exchange=record,
        federate={"mode": mode, "total_round_num": 1},
        privacy={"clip_norm": 2.0, "noise_multiplier": 0.001},
    ) as members:
        await all_done(members)
    noise = flat(members[0]) - starts[0] - np.mean(changes, axis=0)
    assert noise.std() == pytest.approx(0.002 / np.sqrt(2), rel=0.05)  # 9 standard errors
    for member in members:
        assert {event.num_samples for event in member.events_of(ManifestSeen)} == {1}
        assert member.reports[0].importance_method == ""


@pytest.mark.thorough
async def test_the_account_continues_after_a_restart(tmp_path: Path) -> None:
    privacy = {"clip_norm": 1.0, "noise_multiplier": 1.0}
    for total in (1, 2):
        federate = {"total_round_num": total}
        async with swarm(2, state_dirs=tmp_path, federate=federate, privacy=privacy) as members:
            await all_done(members)
        (report,) = members[0].reports
        assert report.privacy is not None
        assert report.privacy.updates == total
        assert members[0].events_of(RoundFinished)[-1].report.privacy == report.privacy
    account = PrivacyAccount(2, 2.0)
    stored = load_account(tmp_path / "1")
    assert (stored.updates, stored.cost, stored.round) == (2, 2.0, 2)
    assert report.privacy is not None
    assert report.privacy.epsilon == account.epsilon(1e-5)
    assert report.privacy.record_epsilon == account.epsilon(1e-5, 2.0)
    assert "epsilon 6.58" in str(report)


@pytest.mark.thorough
async def test_an_update_is_counted_before_it_is_signed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counted: list[int] = []

    async def watch(member: Member, round: int) -> None:
        publisher = member.swarm_member.member_rounds.runner.updates
        publish = publisher._sign

        async def checked(*arguments: Any, **keywords: Any) -> Any:
            counted.append(load_account(tmp_path / str(member.number)).updates)
            return await publish(*arguments, **keywords)

        monkeypatch.setattr(publisher, "_sign", checked)

    async with swarm(
        2,
        before_exchange=watch,
        state_dirs=tmp_path,
        federate={"total_round_num": 1},
        privacy={"clip_norm": 1.0, "noise_multiplier": 1.0},
    ) as members:
        await all_done(members)
    assert counted == [1, 1]


@pytest.mark.thorough
async def test_a_changed_buffer_is_not_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nn, "ReLU", lambda: nn.BatchNorm1d(128))
    refused: list[int] = []

    async def update_statistics(member: Member, round: int) -> None:
        member.model(torch.ones(4, 64))
        with pytest.raises(UpdateError, match=r"'1\.running_mean'.*chunk\.norm_policy to local"):
            await member.peer.exchange(num_samples=1)
        refused.append(member.number)
        member.model.get_submodule("1").reset_running_stats()  # type: ignore[operator]

    async with swarm(
        2,
        before_exchange=update_statistics,
        federate={"total_round_num": 1},
        privacy={"clip_norm": 1.0, "noise_multiplier": 1.0},
    ) as members:
        await all_done(members)
    assert sorted(refused) == [1, 2]
    assert [m.reports[0].privacy and m.reports[0].privacy.updates for m in members] == [1, 1]


@pytest.mark.filterwarnings("ignore:With bittorrent.enable")
async def test_a_solo_round_stores_no_weights_that_others_could_download(tmp_path: Path) -> None:
    async with swarm(
        1,
        state_dirs=tmp_path,
        federate={"total_round_num": 1},
        bittorrent={"enable": False},
        privacy={"clip_norm": 1.0, "noise_multiplier": 1.0},
    ) as members:
        await all_done(members)
    (member,) = members
    assert member.reports[0].model_hash == member.swarm_member.genesis.initial_hash


@pytest.mark.parametrize("content", [b"", b"{}", b'{"updates": 1, "cost": -1}', b"\xff"])
def test_a_damaged_account_is_not_taken_for_an_empty_one(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "privacy.json").write_bytes(content)
    with pytest.raises(StoreError, match="restore it from a backup"):
        load_account(tmp_path)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"privacy__noise_multiplier": 1}, "privacy.clip_norm is 0"),
        ({"privacy__noise_multiplier": 1e-200, "privacy__clip_norm": 1}, "protects nothing"),
        ({"privacy__clip_norm": 1, "federate__aggregator": "scaffold"}, "aggregator: scaffold"),
    ],
)
def test_settings_that_would_not_protect_are_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        PeerConfig().with_values(**values)
