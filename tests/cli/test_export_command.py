"""``export`` writes files that other programs load."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent import Peer, PeerConfig
from p2pfl_torrent.cli.command_line import main


def tied_model():
    model = nn.Sequential(nn.Embedding(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 8)).bfloat16()
    model[2].weight = model[0].weight
    return model


def train(model, state_dir, **federate):
    """Train two rounds alone."""
    sections = {"federate": {"client_num": 1, "total_round_num": 2, **federate}}
    sections |= {"bittorrent": {"enable": False}, "storage": {"state_dir": str(state_dir)}}
    with Peer(PeerConfig.from_mapping(sections), model) as peer:
        for _ in peer.rounds():
            for parameter in model.parameters():
                if parameter.requires_grad:
                    parameter.data += torch.rand_like(parameter)
            peer.exchange(1)
    return model


def assert_equal(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:federate.aggregator")
@pytest.mark.parametrize("aggregator", ["fedavg", "fedadam"])
def test_load_state_dict_takes_the_file(aggregator, tmp_path, capsys):
    model = train(nn.ModuleDict({"net": tied_model()}), tmp_path, aggregator=aggregator)
    file = tmp_path / "new" / "model.safetensors"
    assert main(["export", str(tmp_path), str(file), "--prefix", "net"]) == 0
    assert "round 2" in capsys.readouterr().out
    (loaded := tied_model()).load_state_dict(load_file(file))
    assert_equal(loaded, model.net)


def test_a_directory_of_the_last_release_is_exported_without_tied_names(tmp_path, capsys):
    model = train(tied_model(), tmp_path)
    (tmp_path / "model.json").unlink()
    assert main(["export", str(tmp_path), str(tmp_path / "out")]) == 0
    assert "start the peer once" in capsys.readouterr().err
    assert set(model.state_dict()) - set(load_file(tmp_path / "out")) == {"2.weight"}


@pytest.mark.parametrize("given", ["trial", "trial/peer-1"])
def test_a_folder_above_a_state_directory_leads_to_it(given, tmp_path, capsys):
    train(tied_model(), state := tmp_path / "trial" / "peer-1" / "state")
    assert main(["export", str(tmp_path / given), str(tmp_path / "out")]) == 1
    assert f"did you mean {state}?" in capsys.readouterr().err


def test_a_name_that_promises_another_format_gets_a_note(tmp_path, capsys):
    train(tied_model(), tmp_path)
    assert main(["export", str(tmp_path), str(tmp_path / "model.pt")]) == 0
    assert "safetensors.torch.load_file" in capsys.readouterr().err


def test_mistakes_and_damage_are_named(tmp_path, capsys):
    def error(*arguments):
        assert main(["export", *map(str, arguments)]) == 1
        return capsys.readouterr().err

    assert "holds no model" in error(tmp_path / "absent", tmp_path / "out")
    train(tied_model(), tmp_path)
    assert "the first is '0.weight'" in error(tmp_path, tmp_path / "out", "--prefix", "net")
    assert "no PEFT adapter" in error(tmp_path, tmp_path / "adapter_model.safetensors")
    assert "give another file" in error(tmp_path, tmp_path / "checkpoints")
    assert "is a directory" in error(tmp_path, ".")
    last = tmp_path / "checkpoints" / "round-2.safetensors"
    last.write_bytes(last.read_bytes()[:-2] + b"xx")
    assert "other weights than were saved" in error(tmp_path, tmp_path / "out")


@pytest.mark.slow
def test_from_pretrained_takes_the_files(tmp_path):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(num_attention_heads=2, tie_word_embeddings=True, **sizes)
    model = train(transformers.LlamaForCausalLM(config), tmp_path / "1")
    config.save_pretrained(tmp_path)
    assert main(["export", str(tmp_path / "1"), str(tmp_path / "model.safetensors")]) == 0
    assert_equal(transformers.LlamaForCausalLM.from_pretrained(tmp_path), model)

    def base():
        torch.manual_seed(0)
        return transformers.LlamaForSequenceClassification(config)

    lora = peft.LoraConfig(task_type="SEQ_CLS", use_dora=True)
    model = train(peft.get_peft_model(base(), lora), tmp_path / "2")
    lora.save_pretrained(tmp_path)
    assert main(["export", str(tmp_path / "2"), str(tmp_path / "adapter_model.safetensors")]) == 0
    assert_equal(peft.PeftModel.from_pretrained(base(), tmp_path), model)
