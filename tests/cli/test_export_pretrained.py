"""What ``export`` writes of a pretrained model or its adapter gives the site's outputs."""

import copy
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent import Peer, PeerConfig
from p2pfl_torrent.cli.command_line import main

hf, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "vocab_size": 32}
TOKENS = torch.arange(1, 7).view(1, 6)
ADAPTER = "adapter_model.safetensors"


def llama(**more):
    torch.manual_seed(0)
    return hf.LlamaForCausalLM(hf.LlamaConfig(num_hidden_layers=1, **SIZES, **more))


def bert():
    torch.manual_seed(0)
    return hf.BertForSequenceClassification(hf.BertConfig(num_hidden_layers=1, **SIZES))


def train(model, folder, change=lambda: None, **values):
    """Move every trained value, in one round alone."""
    config = PeerConfig().with_values(
        federate__mode="auto",
        federate__client_num=1,
        federate__total_round_num=1,
        bittorrent__enable=False,
        storage__state_dir=str(folder / "state"),
        **values,
    )
    with Peer(config, model) as peer:
        change()
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.data += 0.1 * torch.randn_like(parameter)
        peer.exchange(1)


@pytest.fixture
def export(tmp_path, capsys):
    """Returns the exit code and the standard error."""

    def run(name, *options):
        capsys.readouterr()
        code = main(["export", str(tmp_path / "state"), str(tmp_path / name), *map(str, options)])
        return code, capsys.readouterr().err

    return run


@torch.no_grad()
def assert_same_outputs(loaded, model):
    kinds = {config.peft_type.value for config in getattr(model, "peft_config", {}).values()}
    task = {"task_ids": torch.tensor([0])} if kinds & {"POLY", "MULTITASK_PROMPT_TUNING"} else {}
    ours, theirs = (each.eval()(input_ids=TOKENS, **task).logits for each in (loaded, model))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-5)


# --- whole models ----------------------------------------------------------------------------


@pytest.mark.parametrize("shard", ["1GB", "5KB"])
def test_frozen_layers_come_from_the_base_and_the_base_is_never_lost(shard, tmp_path, export):
    llama(tie_word_embeddings=True).bfloat16().save_pretrained(tmp_path, max_shard_size=shard)
    model = hf.LlamaForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    before = {path: path.read_bytes() for path in tmp_path.glob("model*")}
    model.get_input_embeddings().requires_grad_(False)
    train(model, tmp_path)
    code, error = export("model.safetensors")
    assert code == 1
    assert "would lack model.embed_tokens.weight and lm_head.weight" in error
    assert {path: path.read_bytes() for path in tmp_path.glob("model*")} == before
    code, note = export("part.safetensors")
    assert code == 0
    assert "The file lacks model.embed_tokens.weight" in note
    code, note = export("model.safetensors", "--base", tmp_path)
    assert code == 0
    if len(before) == 1:
        assert not note
    else:
        assert "model.safetensors.index.json still names the shards" in note
        assert {path: path.read_bytes() for path in before} == before
    assert_same_outputs(hf.LlamaForCausalLM.from_pretrained(tmp_path, dtype=torch.float32), model)


def test_a_file_that_has_more_is_not_replaced(tmp_path, export):
    (model := bert()).save_pretrained(tmp_path)
    (tmp_path / "model.safetensors").rename(tmp_path / "pretrained")
    (tmp_path / "weights.bin").write_text("another format")
    model.bert.embeddings.requires_grad_(False)
    train(model, tmp_path)
    assert "which would be lost" in export("pretrained")[1]
    assert "is no safetensors file" in export("weights.bin")[1]
    assert export("part")[0] == export("part")[0] == 0
    assert "which would be lost" in export("part", "--prefix", "classifier")[1]


@pytest.mark.parametrize("is_trained", [False, True])
def test_new_tokens_are_exported_or_the_base_is_refused(is_trained, tmp_path, export):
    (model := llama()).save_pretrained(tmp_path / "base")
    model.resize_token_embeddings(40)
    model.model.layers.requires_grad_(False)
    model.get_input_embeddings().requires_grad_(is_trained)
    model.save_pretrained(tmp_path / "resized")
    model.config.save_pretrained(tmp_path)
    train(model, tmp_path)
    code, error = export("model.safetensors", "--base", tmp_path / "base")
    if not is_trained:
        assert "has other values of model.embed_tokens.weight" in error
        code, error = export("model.safetensors", "--base", tmp_path / "resized")
    assert (code, error) == (0, "")
    assert_same_outputs(hf.LlamaForCausalLM.from_pretrained(tmp_path), model)


def test_another_base_is_refused_and_unchecked_tensors_are_named(tmp_path, export):
    (model := llama()).save_pretrained(tmp_path / "base")
    model.lm_head.requires_grad_(False).weight.add_(1)
    model.model.norm.requires_grad_(False)
    model.save_pretrained(tmp_path / "right")
    train(model, tmp_path, lambda: model.model.norm.weight.mul_(2), chunk__exclude=["model.norm.*"])
    assert "other values of lm_head.weight" in export("out", "--base", tmp_path / "base")[1]
    assert "cannot be read" in export("out", "--base", tmp_path / "absent")[1]
    code, note = export("out", "--base", tmp_path / "right")
    assert code == 0
    assert "the base's values of model.norm.weight, which" in note


def test_a_directory_of_an_earlier_version_is_completed_too(tmp_path, export):
    (model := llama()).save_pretrained(tmp_path)
    model.lm_head.requires_grad_(False)
    train(model, tmp_path)
    (tmp_path / "state" / "unshared.json").unlink()
    assert "would lack the frozen tensors" in export("model.safetensors")[1]
    assert export("model.safetensors", "--base", tmp_path)[0] == 0
    assert_same_outputs(hf.LlamaForCausalLM.from_pretrained(tmp_path), model)


# --- adapters --------------------------------------------------------------------------------

ARGUMENTS = {  # those that a kind needs beyond its targets
    "ADALORA": {"total_step": 10},
    "ADAPTION_PROMPT": {"adapter_len": 2, "adapter_layers": 1, "target_modules": None},
    "C3A": {"block_size": 4},
    "FOURIERFT": {"n_frequency": 16},
    "IA3": {"feedforward_modules": []},
    "LN_TUNING": {"target_modules": ["input_layernorm"]},
    "MISS": {"r": 4},
    "OFT": {"oft_block_size": 4},
    "ROAD": {"group_size": 4},
    "SHADOW": {"target_modules": None},
    "SHIRA": {"r": 2},
    "TRAINABLE_TOKENS": {"target_modules": ["embed_tokens"], "token_indices": [1, 2]},
    "VBLORA": {"vector_length": 4, "num_vectors": 4},
    "WAVEFT": {"n_frequency": 16},
}
COMPUTED = {"CARTRIDGE", "CPT", "P_TUNING"}  # PEFT saves these as the output of a trained module


def config_of(kind):
    make = peft.PEFT_TYPE_TO_CONFIG_MAPPING[kind]
    fields = make.__dataclass_fields__
    usual = {"target_modules": ["q_proj", "v_proj"], "num_virtual_tokens": 2}
    usual = {name: value for name, value in usual.items() if name in fields}
    return make(task_type="CAUSAL_LM", **usual | ARGUMENTS.get(kind.value, {}))


def check_adapter(base, model, folder, export, *options, name="default", **values):
    model.peft_config[name].save_pretrained(folder)
    train(model, folder, **values)
    assert export(ADAPTER, *options) == (0, "")
    assert_same_outputs(peft.PeftModel.from_pretrained(base, folder), model)


@pytest.mark.parametrize("kind", peft.PEFT_TYPE_TO_CONFIG_MAPPING, ids=lambda kind: kind.value)
def test_every_kind_of_adapter_gives_the_sites_outputs_or_is_refused(kind, tmp_path, export):
    config, make = config_of(kind), partial(llama, use_cache=kind.value != "XLORA")
    if kind.value == "XLORA":  # it mixes adapters that are saved already
        config.hidden_size, config.adapters = 32, {name: str(tmp_path / name) for name in "01"}
        for folder in config.adapters.values():
            peft.get_peft_model(llama(), lora(init_lora_weights=False)).save_pretrained(folder)
    model = peft.get_peft_model(make(), config)
    if kind.value in (*COMPUTED, "XLORA"):
        train(model, tmp_path)
        reason = "PEFT saves what it computes" if kind.value in COMPUTED else "cannot be exported"
        assert reason in export(ADAPTER)[1]
        assert not (tmp_path / ADAPTER).exists()
    else:
        check_adapter(make(), model, tmp_path, export)


def lora(**options):
    return peft.LoraConfig(r=2, lora_alpha=16, **options)


def tied_llama():
    return llama(tie_word_embeddings=True)


@pytest.mark.parametrize("frozen", ["compare", "send"])
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (llama, {"use_dora": True}),
        (llama, {"init_lora_weights": "pissa"}),
        (llama, {"target_modules": ["embed_tokens", "q_proj"]}),
        (tied_llama, {"trainable_token_indices": [1, 2]}),
        (tied_llama, {"modules_to_save": ["embed_tokens", "lm_head"]}),
        (bert, {"task_type": "SEQ_CLS"}),
        (bert, {"bias": "all"}),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, dict) else "",
)
def test_the_options_of_lora(make, options, frozen, tmp_path, export):
    model = peft.get_peft_model(make(), lora(**options))
    check_adapter(make(), model, tmp_path, export, chunk__frozen=frozen)


def test_an_adapter_that_transformers_has_added(tmp_path, export):
    (model := llama()).add_adapter(lora(), "mine")
    check_adapter(llama(), model, tmp_path, export, name="mine")


def test_other_exports_of_a_model_with_an_adapter_name_the_adapters_file(tmp_path, export):
    llama().save_pretrained(tmp_path / "base")
    train(peft.get_peft_model(llama(), lora()), tmp_path)
    assert f"such as {tmp_path / 'base' / ADAPTER}." in export("base")[1]
    for options in ([], ["--base", tmp_path / "base"]):
        code, note = export("model.safetensors", *options)
        assert code == 0
        assert f"Export ADAPTER/{ADAPTER}" in note


def test_the_active_one_of_two_adapters(tmp_path, export):
    model = peft.get_peft_model(llama(), lora())
    model.add_adapter("second", lora(target_modules=["q_proj", "k_proj"]))
    model.set_adapter("second")
    check_adapter(llama(), model, tmp_path, export, name="second")


def test_a_frozen_factor_and_a_trained_layer_of_the_base(tmp_path, export):
    model = peft.get_peft_model(llama(), lora())
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lora_B" in name or "norm" in name)
    check_adapter(llama(), model, tmp_path, export)


@pytest.mark.parametrize("options", [{}, {"trainable_token_indices": [32, 33]}], ids=str)
def test_an_adapter_on_a_base_with_new_tokens(options, tmp_path, export):
    llama().save_pretrained(tmp_path / "base")
    ours, theirs = (hf.LlamaForCausalLM.from_pretrained(tmp_path / "base") for _ in range(2))
    for base in (ours, theirs):
        base.resize_token_embeddings(34, mean_resizing=False)  # with other random values
    check_adapter(theirs, peft.get_peft_model(ours, lora(**options)), tmp_path, export)


def test_an_adapter_inside_a_module_and_in_a_directory_of_an_earlier_version(tmp_path, export):
    inner = peft.get_peft_model(llama(), lora())
    inner.peft_config["default"].save_pretrained(tmp_path)
    train(nn.ModuleDict({"net": inner, "other": copy.deepcopy(inner)}), tmp_path)
    assert "choose one with --prefix" in export(ADAPTER)[1]
    assert export(ADAPTER, "--prefix", "net") == (0, "")
    assert_same_outputs(peft.PeftModel.from_pretrained(llama(), tmp_path), inner)
    written = load_file(tmp_path / ADAPTER)
    (tmp_path / "state" / "unshared.json").unlink()
    assert "An earlier version" in export(ADAPTER, "--prefix", "net")[1]
    torch.testing.assert_close(load_file(tmp_path / ADAPTER), written)


@pytest.mark.parametrize(
    ("options", "values", "reason"),
    [
        ({}, {"chunk__exclude": ["*lora_A*"]}, "which the swarm does not exchange"),
        ({"init_lora_weights": "pissa_niter_2"}, {}, "has changed the base model"),
    ],
)
def test_an_adapter_that_would_give_other_outputs_is_refused(
    options, values, reason, tmp_path, export
):
    train(peft.get_peft_model(llama(), lora(**options)), tmp_path, **values)
    assert reason in export(ADAPTER)[1]
    assert not (tmp_path / ADAPTER).exists()
