"""Real peers with ``federate.drift_correction``.

Each site's loss is linear, so its gradient is known, and what a step adds to it can be read off.
"""

import pytest
import torch
from prodigyopt import Prodigy
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent import AsyncPeer, ConfigError, P2PFLError, Peer
from p2pfl_torrent.cli import main
from tests.peer.sites import SECURE, STOP, Sites, are_equal, merged
from tests.peer.swarms import LAYERS, has_layers

SAMPLES = torch.tensor([10.0, 60.0, 30.0])
SHARES = SAMPLES / SAMPLES.sum()
GRADIENTS = torch.randn(3, 64, 64, generator=torch.Generator().manual_seed(0))
ON = {"federate": {"drift_correction": "on", "mode": "auto", "total_round_num": 3}}
EXACT = {"chunk": {"compression": "none"}}


def mean_of(values):
    return torch.einsum("s,s...->...", SHARES, values)


class Study(Sites):
    def __init__(self, folder, *settings, gradients=GRADIENTS, without_optimizer=()):
        super().__init__(folder, 3, ON, *settings)
        self.gradients = gradients
        self.without_optimizer = without_optimizer
        self.kinds = [torch.optim.Adam] * 3
        self.optimizers = {}
        self.added = {}
        self.stops_in = None

    def options(self, site):
        optimizer = self.optimizers[site.number] = self.kinds[site.number](site.model.parameters())
        return {} if site.number in self.without_optimizer else {"optimizer": optimizer}

    def step(self, site):
        """Take a step, and return what was added to the gradient."""
        site.model.weight.grad = self.gradients[site.number].clone()
        self.optimizers[site.number].step()
        return site.model.weight.grad - self.gradients[site.number]

    async def train(self, site, round):
        if round == self.stops_in:
            return STOP
        for _ in range(1 + site.number):
            self.added[round, site.number] = self.step(site)
        return None

    async def start(self, **more):
        more.setdefault("samples", lambda number, _: int(SAMPLES[number]))
        return await self.run(nn.Linear(64, 64), self.train, options=self.options, **more)

    def offsets(self, round):
        return torch.stack([self.added[round, number] for number in range(3)])

    def check_formula(self, round, tolerance=1e-5):
        measured_rounds = max(0, round - 1 - self.settings["federate"].get("secure_sums", 0))
        expected = (1 - 0.5**measured_rounds) * (mean_of(self.gradients) - self.gradients)
        torch.testing.assert_close(self.offsets(round), expected, atol=tolerance, rtol=0)


@pytest.mark.parametrize(
    ("settings", "tolerance"),
    [
        (merged(EXACT, {"federate": {"aggregator": "nesterov"}}), 1e-5),
        ({"federate": {"mode": "swarm", "on_merge": "reset", "shared_metrics": ["loss"]}}, 1e-5),
        ({"federate": {"mode": "swarm"}, "chunk": {"compression": "int8", "delta": True}}, 0.03),
        (SECURE, 2e-3),
    ],
    ids=["nesterov", "swarm", "int8", "secure sums"],
)
async def test_gradients_are_shifted_towards_the_mean_of_all_sites(tmp_path, settings, tolerance):
    study = Study(tmp_path, settings)
    first, *others = await study.start()

    for round in (1, 2, 3):
        study.check_formula(round, tolerance)
    assert all(are_equal(first.final, other.final) for other in others)
    assert not study.warned("corrected")


@pytest.mark.thorough
@pytest.mark.parametrize("size", [1e-5, 1e4], ids=["rounded", "cut"])
async def test_the_corrections_cancel_if_gradients_do_not_fit_a_secure_sum(tmp_path, size):
    study = Study(tmp_path, SECURE, gradients=size * GRADIENTS)
    await study.start()

    assert mean_of(study.offsets(3)).norm() < 1e-3 * study.offsets(3).norm()
    assert not study.warned("secure_range")


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["reduce", "swarm"])
async def test_gradients_that_layers_leave_out_are_not_corrected(tmp_path, mode):
    gradients = GRADIENTS.clone()
    gradients[:, 0] = 1e-4
    settings = {"federate": {"mode": mode}, "chunk": {"compression": "progressive"}}
    study = Study(tmp_path, LAYERS, settings, gradients=gradients)
    first, *_ = await study.start()

    assert mode == "swarm" or has_layers(first.reports[2])
    assert not study.offsets(3)[:, 0].any()
    expected = 0.75 * (mean_of(gradients) - gradients)
    assert (study.offsets(3) - expected).norm() < 0.5 * expected.norm()


@pytest.mark.thorough
async def test_a_site_without_an_optimizer_is_warned_and_distorts_nothing(tmp_path):
    study = Study(tmp_path, EXACT, without_optimizer=[1])
    await study.start()

    [warning] = study.warnings
    assert "no optimizer" in warning
    assert not study.offsets(2)[1].any()
    expected = 0.5 * SHARES[2] * (GRADIENTS[2] - GRADIENTS[0])
    torch.testing.assert_close(study.offsets(2)[0], expected)
    assert mean_of(study.offsets(3)).abs().max() < 1e-5


@pytest.mark.thorough
async def test_secure_sums_do_not_reveal_the_gradients_of_the_only_site_that_has_any(tmp_path):
    study = Study(tmp_path, SECURE, without_optimizer=[0, 1])
    await study.start()

    states = [load_file(path) for path in study.state_dir(0).glob("checkpoints/*.safetensors")]
    assert {bool(state["weight:c"].any()) for state in states} == {False}
    assert {state[":gradient_shares"].max().item() for state in states} == {4096 // 3}  # unweighted
    assert len(study.warned("the other sites then do not correct")) == 2


@pytest.mark.thorough
async def test_a_site_that_has_sat_out_trains_one_round_uncorrected(tmp_path):
    study = Study(tmp_path, EXACT)
    await study.start(samples=lambda n, round: 0 if (n, round) == (1, 2) else int(SAMPLES[n]))

    assert [bool(offset.any()) for offset in study.offsets(3)] == [True, False, True]
    assert mean_of(study.offsets(3)).abs().max() < 1e-5


@pytest.mark.thorough
async def test_the_correction_ends_with_the_peer_and_continues_after_a_restart(tmp_path):
    study = Study(tmp_path, EXACT)
    study.stops_in = 3
    for site in await study.start():
        assert not study.step(site).any()
    study.stops_in = None
    await study.start()

    study.check_formula(3)
    assert main(["export", str(study.state_dir(0)), str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors").keys() == {"weight", "bias"}


@pytest.mark.thorough
async def test_tuning_after_the_last_round_is_not_corrected(tmp_path):
    study = Study(tmp_path)

    async def program(site):
        async for round in site.peer.rounds():
            await study.train(site, round)
            await site.peer.exchange(10)
        assert not study.optimizers[site.number]._optimizer_step_pre_hooks
        assert not study.step(site).any()

    await study.start(program=program)


@pytest.mark.thorough
async def test_a_new_optimizer_in_each_round_gets_a_warning(tmp_path):
    study = Study(tmp_path)

    async def train(site, round):
        await study.train(site, round)
        study.optimizers[site.number] = torch.optim.Adam(site.model.parameters())

    await study.run(nn.Linear(64, 64), train, options=study.options)
    assert len(study.warned("changed weight without a step of the given optimizer")) == 3


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("value", "settings", "is_corrected", "is_sent"),
    [("auto", EXACT, False, False), ("auto", SECURE, False, True), ("on", EXACT, True, True)],
)
async def test_an_optimizer_that_finds_its_own_rate(
    tmp_path, value, settings, is_corrected, is_sent
):
    study = Study(tmp_path, settings, {"federate": {"drift_correction": value}})
    study.kinds[1] = Prodigy
    await study.start()

    assert len(study.warned("Prodigy finds its own learning rate")) == 1
    assert [bool(offset.any()) for offset in study.offsets(3)] == [True, is_corrected, True]
    state = load_file(study.state_dir(0) / "checkpoints" / "round-3.safetensors")
    assert (state[":gradient_shares"].max() == 4096) == is_sent


@pytest.mark.thorough
async def test_the_error_about_nan_names_the_setting(tmp_path):
    study = Study(tmp_path, gradients=GRADIENTS * torch.nan)

    async def program(site):
        study.step(site)
        with pytest.raises(P2PFLError, match=r"NaN.*drift_correction changes the gradients"):
            await site.peer.exchange(10)
        await site.peer.exchange(0)

    await study.start(program=program)


@pytest.mark.thorough
async def test_files_without_the_setting_are_refused_with_the_line_to_restore(tmp_path):
    study = Study(tmp_path)
    await study.start()
    plain = {"federate.mode": "auto", "storage.state_dir": str(study.state_dir(0))}
    with pytest.raises(P2PFLError, match="the line `drift_correction: auto`"):
        async with AsyncPeer(plain, nn.Linear(64, 64)):
            pass


def test_an_unfit_optimizer_is_refused_only_if_the_correction_is_demanded():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.LBFGS(model.parameters())
    with pytest.raises(ConfigError, match="on does not work here, because LBFGS"):
        Peer({"federate.drift_correction": "on"}, model, optimizer=optimizer)
    Peer({"federate.drift_correction": "auto"}, model, optimizer=optimizer)
