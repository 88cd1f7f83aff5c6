"""A bit flips in a file of a running or stopped site. No model gets the damaged weights."""

import warnings
from pathlib import Path

import pytest
import torch

from p2pfl_torrent import P2PFLWarning, join
from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.store import StoreError
from tests.integrations.test_site import together

ALONE = {"bittorrent.enable": False, "federate.total_round_num": 2, "storage.state_dir": "state"}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def flip_last_byte(name):
    data = Path(name).read_bytes()
    with open(name, "r+b") as file:  # in place, so that mappings show it too
        file.write(data[:-1] + bytes([data[-1] ^ 0x40]))


def train(peer, model):
    model.weight.data += 1
    peer.exchange(num_samples=1)


def test_restore_weights_keeps_the_model():
    model = torch.nn.Linear(2, 2, bias=False)
    with join(model, config=ALONE, show_progress=False) as peer:
        train(peer, model)
        sound = model.weight.clone()
        flip_last_byte("state/checkpoints/round-1.safetensors")
        with pytest.raises(StoreError, match=r"round-1\.safetensors holds other weights"):
            peer.restore_weights()
        assert torch.equal(model.weight, sound)


def test_export_checks_the_checkpoint_of_a_running_site(capsys):
    model = torch.nn.Linear(2, 2, bias=False)
    with join(model, config=ALONE, show_progress=False) as peer:
        train(peer, model)
        assert main(["export", "state", "sound.safetensors"]) == 0
        flip_last_byte("state/checkpoints/round-1.safetensors")
        assert main(["export", "state", "damaged.safetensors"]) != 0
    assert "round-1.safetensors holds other weights" in " ".join(capsys.readouterr().err.split())
    assert not Path("damaged.safetensors").exists()


@pytest.mark.slow
def test_damaged_final_weights_do_not_replace_the_model():
    def program(number, _, options):
        model = torch.nn.Linear(2, 2, bias=False)
        with join(model, storage__state_dir=f"state-{number}", **options) as peer:
            train(peer, model)
            if number:
                flip_last_byte("state-1/checkpoints/round-1.safetensors")
        return model.weight

    noise = {"privacy.clip_norm": 1.0, "privacy.noise_multiplier": 1.0}  # so leaving loads them
    with warnings.catch_warnings(record=True) as issued:
        warnings.simplefilter("always", P2PFLWarning)
        assert torch.equal(*together(program, rounds=1, config=noise))
    assert any("round-1.safetensors holds other" in str(each.message) for each in issued)


def test_a_damaged_key_does_not_make_the_site_another_peer():
    model = torch.nn.Linear(2, 2, bias=False)
    with join(model, config=ALONE, show_progress=False) as peer:
        train(peer, model)
    flip_last_byte("state/identity.key")
    with pytest.raises(StoreError, match=r"identity\.key is damaged"), join(model, config=ALONE):
        pass
