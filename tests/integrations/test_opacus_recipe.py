"""The manual's recipe for Opacus keeps its account, and has noise that no seed reveals."""

import runpy
from pathlib import Path

import pytest
import torch

from p2pfl_torrent import attach, join
from tests.forked import ROOT
from tests.integrations.test_site import together
from tests.page_reader import blocks

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # of Opacus


@pytest.fixture(autouse=True)
def recipe(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs/how-to/privacy.md").read_text(encoding="utf-8")
    [text] = (block.text for block in blocks(page) if "PrivacyEngine" in block.text)
    Path("recipe.py").write_text(text, encoding="utf-8")


def run_recipe(join, config):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    records = torch.utils.data.TensorDataset(torch.ones(64, 4), torch.zeros(64).long())
    given = {
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loader": torch.utils.data.DataLoader(records, batch_size=16),
        "config": {"storage.state_dir": "state", **config},
    }
    return runpy.run_path("recipe.py", {"torch": torch, "attach": attach, "join": join, **given})


def counted_steps(rounds):
    """Run the recipe beside a plain site, and return the steps in its account."""

    def program(number, _, options):
        if number == 0:
            names = run_recipe(lambda model, **own: join(model, **own, **options), {})
            return sum(steps for _, _, steps in names["engine"].accountant.history)
        with join(torch.nn.Linear(4, 2), storage__state_dir="other", **options) as peer:
            for _ in peer.rounds():
                peer.exchange(num_samples=1000)
        return None

    return together(program, rounds=rounds)[0]


@pytest.mark.first_level
def test_an_old_account_is_completed_and_a_missing_one_stops_the_site():
    account = Path("state/account.pt")
    assert counted_steps(rounds=1) == 4
    backup = account.read_bytes()
    assert counted_steps(rounds=2) == 8
    account.write_bytes(backup)
    assert counted_steps(rounds=3) == 12
    account.write_bytes(backup.replace(b"history", b"histors"))
    with pytest.raises(SystemExit, match="is damaged"):
        counted_steps(rounds=3)
    account.unlink()
    with pytest.raises(SystemExit, match="is missing"):
        counted_steps(rounds=3)


def test_the_noise_depends_on_more_than_the_seed(monkeypatch):
    monkeypatch.setattr(torch, "seed", lambda: torch.manual_seed(1))
    alone = {"federate.total_round_num": 1, "bittorrent.enable": False}
    one, other = (run_recipe(join, {**alone, "storage.state_dir": name}) for name in "ab")
    assert not any(
        map(torch.equal, one["model"].parameters(), other["model"].parameters(), strict=True)
    )
