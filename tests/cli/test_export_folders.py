"""A ``model.safetensors`` beside a ``config.json`` gives the site's outputs, or is refused."""

import json
import re

import pytest
import torch
from torch import nn

from tests.cli.test_export_pretrained import (  # noqa: F401 - export is a fixture
    ADAPTER,
    SIZES,
    TOKENS,
    bert,
    export,
    hf,
    llama,
    lora,
    peft,
    train,
)

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

FILE = "folder/model.safetensors"
IMAGE = torch.linspace(0, 1, 3 * 8 * 8).view(1, 3, 8, 8)


@torch.no_grad()
def outputs(model):
    if hasattr(model, "encode"):
        return model.encode("yes no", convert_to_tensor=True)
    return model.eval()(IMAGE if model.config.model_type == "vit" else TOKENS)[0]


def vit():
    sizes = {"image_size": 8, "patch_size": 4, "num_hidden_layers": 1}
    return hf.ViTForImageClassification(hf.ViTConfig(**sizes, **SIZES))


def saved(model, folder):
    """Return the exchanged model, the model inside it that is used, and that model's loader."""
    model.save_pretrained(folder)
    return model, model, type(model).from_pretrained


def in_lightning(name, make):
    def prepare(folder):
        module = pytest.importorskip("lightning").LightningModule()
        _, inner, load = saved(make(), folder)
        setattr(module, name, inner)
        return module, inner, load

    return prepare


def with_lora(folder):
    _, base, load = saved(llama(), folder)
    model = peft.get_peft_model(base, lora())
    return model, model, load


def with_added_adapter(folder):
    _, model, load = saved(llama(), folder)
    model.add_adapter(lora())
    return model, model, load


def with_unused_pooler(folder):
    model = hf.BertModel(hf.BertConfig(num_hidden_layers=1, **SIZES), add_pooling_layer=False)
    return saved(model, folder)


def with_own_head(folder):
    _, encoder, load = saved(bert().bert, folder)
    return nn.ModuleDict({"bert": encoder, "head": nn.Linear(2, 2)}), encoder, load


def sentence_transformer(folder):
    library = pytest.importorskip("sentence_transformers")
    from tokenizers import Tokenizer, models

    words = Tokenizer(models.WordLevel({"yes": 0, "no": 1}, unk_token="no"))
    hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="no").save_pretrained(folder)
    bert().bert.save_pretrained(folder)
    model = library.SentenceTransformer(str(folder), device="cpu")
    model.save(str(folder), create_model_card=False)
    return model, model, lambda path: library.SentenceTransformer(str(path), device="cpu")


MODELS = {  # how each is prepared, and what the first export advises
    "plain": (lambda folder: saved(bert(), folder), None),
    "tied": (lambda folder: saved(llama(tie_word_embeddings=True), folder), None),
    "renamed": (lambda folder: saved(vit(), folder), None),
    "without a pooler": (with_unused_pooler, None),
    "under the name of its base": (with_own_head, None),
    "lora": (with_lora, "merge_and_unload"),
    "lora by add_adapter": (with_added_adapter, "merge_and_unload"),
    "sentence-transformers": (sentence_transformer, "--prefix"),
    "lightning": (in_lightning("net", bert), "--prefix"),
    "lightning with a name that the loader removes": (in_lightning("model", llama), None),
}


@pytest.mark.parametrize("name", MODELS)
def test_the_folder_gives_the_sites_outputs(name, tmp_path, export):  # noqa: F811
    prepare, advice = MODELS[name]
    folder = tmp_path / "folder"
    exchanged, used, load = prepare(folder)
    before = {path: path.read_bytes() for path in folder.glob("model*")}
    train(exchanged, tmp_path)

    code, error = export(FILE)

    assert code == (advice is not None), error
    if advice is not None:
        assert advice in error
        assert export(FILE, "--base", folder) == (1, error)
        assert {path: path.read_bytes() for path in folder.glob("model*")} == before
    if advice == "--prefix":
        assert export(FILE, "--prefix", re.search(r"--prefix (\S+)\.$", error)[1]) == (0, "")
    elif advice is not None:
        used.peft_config["default"].save_pretrained(tmp_path)
        assert export(ADAPTER)[0] == 0
        merged = peft.PeftModel.from_pretrained(load(folder), tmp_path).merge_and_unload()
        merged.save_pretrained(folder)
    torch.testing.assert_close(outputs(load(folder)), outputs(used), rtol=0, atol=1e-4)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"vocab_size": 40}, "another shape"),
        ({"num_hidden_layers": 2}, "the trained model has no"),
        ({"hidden_act": "relu"}, "hidden_act is"),
        ({"model_type": "llama", "architectures": []}, "not those of the llama model"),
    ],
    ids=["shape", "layers", "setting", "type"],
)
def test_the_configuration_of_another_model_is_refused(change, reason, tmp_path, export):  # noqa: F811
    model = bert()
    train(model, tmp_path)
    config = tmp_path / "folder" / "config.json"
    config.parent.mkdir()
    config.write_text(json.dumps(model.config.to_dict() | change))

    code, error = export(FILE)

    assert (code, reason in error, "config.save_pretrained" in error) == (1, True, True), error
    assert export("folder/other.safetensors")[0] == 0
    model.config.save_pretrained(config.parent)
    assert export(FILE) == (0, "")


def test_a_replaced_head_is_written_with_the_way_to_load_it(tmp_path, export):  # noqa: F811
    model = vit()
    model.classifier = nn.Linear(model.config.hidden_size, 5)
    model.config.save_pretrained(tmp_path / "folder")
    train(model, tmp_path)
    code, note = export(FILE)
    assert (code, "num_labels=5" in note) == (0, True), note
    loaded = type(model).from_pretrained(tmp_path / "folder", num_labels=5)
    torch.testing.assert_close(outputs(loaded), outputs(model), rtol=0, atol=1e-4)


def test_trained_tensors_that_the_loader_ignores_are_named(tmp_path, export):  # noqa: F811
    model = bert()
    model.classifier.gain = nn.Parameter(torch.ones(2))
    model.config.save_pretrained(tmp_path / "folder")
    train(model, tmp_path)
    assert "would ignore classifier.gain" in export(FILE)[1]
    assert not (tmp_path / FILE).exists()
    assert export("folder/other.safetensors")[0] == 0


def test_a_buffer_that_the_loader_ignores_gets_a_note(tmp_path, export):  # noqa: F811
    model = bert()
    model.loss = nn.CrossEntropyLoss(weight=torch.ones(2))
    model.config.save_pretrained(tmp_path / "folder")
    train(model, tmp_path)
    code, note = export(FILE)
    assert (code, "ignores loss.weight" in note) == (0, True), note


def test_a_learned_prompt_is_not_left_out_in_silence(tmp_path, export):  # noqa: F811
    llama().save_pretrained(tmp_path / "folder")
    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    train(peft.get_peft_model(llama(), config), tmp_path)
    error = export(FILE, "--prefix", "base_model", "--base", tmp_path / "folder")[1]
    assert "cannot hold a model with an adapter" in error


def test_a_class_of_the_programs_own_and_a_directory_without_the_facts(tmp_path, export):  # noqa: F811
    class Own(hf.BertForSequenceClassification):
        pass

    model = Own(bert().config)
    model.config.save_pretrained(tmp_path / "folder")
    train(nn.ModuleDict({"net": model}), tmp_path)
    assert "use --prefix net." in export(FILE)[1]
    code, note = export(FILE, "--prefix", "net")
    assert (code, "was not checked" in note) == (0, True), note
    facts = tmp_path / "state" / "unshared.json"
    earlier = {k: v for k, v in json.loads(facts.read_text()).items() if k != "transformers"}
    facts.write_text(json.dumps(earlier))
    assert export(FILE) == (0, "")
