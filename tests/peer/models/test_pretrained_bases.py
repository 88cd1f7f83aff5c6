"""LoRA on a base as it is loaded to save memory: only the adapter travels, and bases compare."""

import pytest
import torch
from safetensors.torch import load_file

from p2pfl_torrent import GenesisMismatchError
from tests.peer.sites import Sites, are_equal

hf, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

AUTO = {"federate": {"mode": "auto", "total_round_num": 1}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Has two bases, which differ in the head only."""
    folder = tmp_path_factory.mktemp("bases")
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
    model = hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=16, num_hidden_layers=1, **sizes))
    model.save_pretrained(folder / "base")
    model.lm_head.weight.data += 1
    model.save_pretrained(folder / "other")
    return folder


def load(path, change=lambda model: None, **options):
    change(model := hf.AutoModelForCausalLM.from_pretrained(path, **options))
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))


def offloaded(path):
    places = {"model": "cpu", "lm_head": "disk"}
    return load(path, device_map=places, offload_folder=path.parent / "offload")


def in_float8(path):
    def change(model):
        model.lm_head.weight = torch.nn.Parameter(
            model.lm_head.weight.to(torch.float8_e4m3fn), False
        )

    return load(path, change)


def by_bitsandbytes(**options):
    def make(path):
        pytest.importorskip("bitsandbytes")
        return load(path, quantization_config=hf.BitsAndBytesConfig(**options), device_map="cpu")

    return make


def by_torchao(path):
    kind = pytest.importorskip("torchao.quantization").Int8WeightOnlyConfig()
    return load(path, quantization_config=hf.TorchAoConfig(kind), device_map="cpu")


BASES = {
    "float8": in_float8,
    "4 bits": by_bitsandbytes(load_in_4bit=True, bnb_4bit_use_double_quant=True),
    "8 bits": by_bitsandbytes(load_in_8bit=True),
    "torchao": by_torchao,
}


async def check_only_adapters_travel(models, state_dirs):
    async def train(site, round):
        for parameter in site.model.parameters():
            if parameter.requires_grad:
                parameter.data += site.number

    run = Sites(state_dirs, 2, AUTO)
    await run.run(lambda number: models[number], train)
    assert are_equal(*map(peft.get_peft_model_state_dict, models))
    assert all(
        "lora_" in name for name in load_file(state_dirs / "1/checkpoints/round-1.safetensors")
    )
    assert not run.warned("frozen")


async def check_refusal(models, state_dirs):
    with pytest.raises(BaseException) as raised:  # noqa: PT011 - a group of the sites' errors
        await Sites(state_dirs, 2, AUTO).run(lambda number: models[number])
    assert raised.group_contains(GenesisMismatchError, match="the frozen weights differ")


@pytest.mark.real_time
@pytest.mark.parametrize("kind", BASES)
async def test_a_quantised_base(kind, folder, tmp_path):
    models = [BASES[kind](folder / name) for name in ("base", "base", "other")]
    await check_only_adapters_travel(models[:2], tmp_path / "same")
    await check_refusal(models[1:], tmp_path / "other")


@pytest.mark.real_time
async def test_a_base_that_one_site_offloads(folder, tmp_path):
    await check_only_adapters_travel(
        [load(folder / "base"), offloaded(folder / "base")], tmp_path / "a"
    )
    await check_refusal([offloaded(folder / "base"), offloaded(folder / "other")], tmp_path / "b")


@pytest.mark.real_time
async def test_the_reference_adapter_of_dpo_needs_no_common_seed(folder, tmp_path):
    trl, datasets = pytest.importorskip("trl"), pytest.importorskip("datasets")
    from tokenizers import Tokenizer, models

    words = Tokenizer(models.WordLevel({"yes": 0, "no": 1, "end": 2}, unk_token="no"))
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="no", eos_token="end")
    pairs = datasets.Dataset.from_list([{"prompt": "yes", "chosen": "yes", "rejected": "no"}])

    def prepared(seed):
        torch.manual_seed(seed)
        arguments = trl.DPOConfig(str(tmp_path), use_cpu=True, bf16=False, report_to=[])
        model = load(folder / "base")
        model = trl.DPOTrainer(
            model, args=arguments, train_dataset=pairs, processing_class=tokenizer
        ).model
        torch.manual_seed(seed)  # the trainer has set its own
        model.add_adapter("ref", model.peft_config["default"])  # TRL adds none for a new adapter
        return model

    sites = [prepared(seed) for seed in range(2)]
    await check_only_adapters_travel(sites, tmp_path / "fresh")
    for name, parameter in (each for site in sites for each in site.named_parameters()):
        if "lora_B.ref" in name:
            parameter.data += 1  # now the references differ in their effect
    await check_refusal(sites, tmp_path / "trained")
