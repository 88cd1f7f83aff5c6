from typing import get_args

import msgspec
import pytest

from p2pfl_torrent.config import PeerConfig, explain_differences
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.config_schema import terms_by_key
from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.config.term_differences import MAX_OUTLINE, advise, model_term
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture, TensorGroup, TensorRef
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import MAX_GENESIS_BYTES, Terms, decode_terms, encode_terms


def model(*tensors: str, aliases: tuple[tuple[str, str], ...] = ()) -> ModelSpec:
    """Build a model from tensors such as ``"a 2 3"``, a tensor "a" of shape (2, 3)."""
    split = [text.split() for text in tensors]
    return ModelSpec(
        tuple(TensorSpec(name, "F32", tuple(map(int, sides))) for name, *sides in split), aliases
    )


LINEAR = model("w 2 3", "b 3")
LARGE = model("w 200 300", "b 300")  # large enough for several chunks


def terms(spec: ModelSpec = LINEAR, **values: object) -> Terms:
    config = PeerConfig().with_values(**{"federate__mode": "swarm"} | values)
    return swarm_terms(config, spec)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"federate__total_round_num": 4}, "federate.total_round_num is 10 here and 4 there"),
        ({"federate__client_num": 4}, "federate.client_num is 2 here and 4 there"),
        ({"federate__quorum": 1.0}, "federate.quorum is unset here and 1.0 there"),
        ({"bittorrent__timeout": 4.0}, "bittorrent.timeout is unset here and 4.0 there"),
        ({"federate__train_timeout": 9}, "federate.train_timeout is unset here and 9.0 there"),
        (
            {"bittorrent__critical_share": 1.0},
            "bittorrent.critical_share is 0.3 here and 1.0 there",
        ),
        ({"bittorrent__fill_max_age": 4}, "bittorrent.fill_max_age is 5 here and 4 there"),
        ({"bittorrent__fill_decay": 0.5}, "bittorrent.fill_decay is 0.7 here and 0.5 there"),
        ({"federate__overlap": True}, "federate.overlap is False here and True there"),
        ({"privacy__clip_norm": 2.0}, "privacy.clip_norm is off here and on there"),
        ({"federate__mode": "auto"}, "federate.mode is swarm here and reduce there"),
        (
            {"federate__aggregator": "nesterov"},
            "federate.aggregator is fedavg here and nesterov there",
        ),
        ({"topology__type": "ring"}, "topology.type is mesh here and ring there"),
        ({"chunk__architecture": "cnn"}, "chunk.architecture is auto here and cnn there"),
        ({"chunk__compression": "int8"}, "chunk.compression is none here and int8 there"),
        (
            {"swarm__seed": 7, "federate__max_staleness": 0},
            "federate.max_staleness is 2 here and 0 there; swarm.seed is 0 here and 7 there",
        ),
    ],
)
def test_a_difference_is_named_by_its_key(values: dict[str, object], expected: str) -> None:
    assert explain_differences(terms(LARGE), terms(LARGE, **values)) == expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"federate__client_num": 5}, "federate.client_num is 3 here and 5 there"),
        (
            {"federate__aggregator": "fedmedian"},
            "federate.aggregator is fedavg here and fedmedian there",
        ),
        ({"federate__clip_norm": 3}, "federate.clip_norm is 0.0 here and 3.0 there"),
        (
            {"federate__shared_metrics": ["loss"]},
            "federate.shared_metrics is off here and on there",
        ),
        ({"chunk__compression": "int8"}, "chunk.compression is progressive here and int8 there"),
    ],
)
def test_what_auto_derives_from_a_difference_is_not_listed(values, expected) -> None:
    auto = {"federate__mode": "auto", "federate__client_num": 3}
    assert explain_differences(terms(LARGE, **auto), terms(LARGE, **auto | values)) == expected


def test_a_label_that_no_key_sets_is_not_named_as_a_difference() -> None:
    old = terms(federate__mode="auto")
    new = msgspec.structs.replace(old, compression=f"{old.compression}+a later format")
    longer = old.with_schedule(msgspec.structs.replace(old.rounds, total=3))
    assert explain_differences(new, longer) == "federate.total_round_num is 10 here and 3 there"
    assert advise(new, longer, "north").startswith("Use the same configuration")


OTHER_CHUNKS = "chunk.num_chunks or chunk.block_size differs"


@pytest.mark.parametrize(
    ("architecture", "expected"),
    [
        ("uniform", OTHER_CHUNKS),
        ("auto", f"{OTHER_CHUNKS}, or chunk.architecture: auto finds other layers"),
        ("large", f"{OTHER_CHUNKS}, or chunk.architecture: large finds other layers"),
    ],
)
def test_a_different_layout_of_the_same_model_is_explained(
    architecture: str, expected: str
) -> None:
    ours = terms(LARGE, chunk__architecture=architecture)
    theirs = terms(LARGE, chunk__architecture=architecture, chunk__num_chunks=1)
    text = explain_differences(ours, theirs)
    assert text.startswith(expected)
    assert ("uniform at every peer" in text) == (architecture != "uniform")


def test_if_the_architecture_setting_differs_the_layout_is_not_mentioned() -> None:
    layers = Architecture(
        "large",
        (TensorGroup("linear", (TensorRef("b"),)), TensorGroup("linear", (TensorRef("w"),))),
    )
    config = PeerConfig().with_values(federate__mode="swarm")
    uniform = config.with_values(chunk__architecture="uniform")
    ours = swarm_terms(config, LARGE, plan_layout(config, LARGE, layers))
    theirs = swarm_terms(uniform, LARGE, plan_layout(uniform, LARGE, layers))
    assert ours.layout != theirs.layout
    assert explain_differences(ours, theirs) == "chunk.architecture is auto here and uniform there"


@pytest.mark.parametrize(
    ("theirs", "expected"),
    [
        (model("w 2 4", "b 3"), "the model's tensor 'w' is F32[2, 3] here and F32[2, 4] there"),
        (model("w 2 3"), "the model has 2 tensors here and 1 there: 'b' F32[3] is only here"),
        (
            model("w 2 3", "b 3", "c"),
            "the model has 2 tensors here and 3 there: 'c' F32[] is only there",
        ),
        (
            model("b 3", "w 2 3"),
            "the model has tensor 'w' F32[2, 3] here, and in its place 'b' F32[3] there",
        ),
        (
            model("w 2 3", "b 3", aliases=(("v", "w"),)),
            "the models differ in tensors after 'b' (if the head differs, the sites probably have "
            "different classes), or in which weights are tied",
        ),
    ],
)
def test_the_first_different_tensor_of_two_models_is_named(
    theirs: ModelSpec, expected: str
) -> None:
    assert explain_differences(terms(), terms(theirs)) == expected


def test_different_versions_and_buffers_are_named() -> None:
    other = msgspec.structs.replace(terms(chunk__compression="int8"), compression="int8")
    expected = "the swarm there was started by another version of p2pfl-torrent"
    assert explain_differences(terms(chunk__compression="int8"), other) == expected
    mask = ModelSpec(LINEAR.tensors, buffers=frozenset("b"))
    assert explain_differences(terms(), terms(mask)) == ""
    text = explain_differences(terms(chunk__delta=True), terms(mask, chunk__delta=True))
    assert text.startswith("which of the model's tensors are parameters and which are buffers")


def test_the_description_of_a_large_model_is_limited_in_size() -> None:
    many = [f"layers.{number}.attention.weight 64 64" for number in range(1000)]
    large, larger = model(*many), model(*many, "head 64 10")
    assert len(model_term(large)) <= MAX_OUTLINE + 100
    assert len(encode_terms(terms(large))) < MAX_GENESIS_BYTES / 2
    assert (
        explain_differences(terms(large), terms(larger))
        == "the model has 1000 tensors here and 1001 there"
    )
    other = model(*many[:-1], "layers.999.attention.weight 64 65")
    assert "the models differ in tensors after 'layers." in explain_differences(
        terms(large), terms(other)
    )


@pytest.mark.parametrize("written", ["", "ab" * 32, '["",0,[]]', "[" * 5000, '["",1,[["","",[]]]]'])
def test_an_invalid_description_of_a_model_counts_as_a_different_model(written: str) -> None:
    ours = terms()
    theirs = decode_terms(encode_terms(msgspec.structs.replace(ours, model=written)))
    assert explain_differences(ours, theirs) == "the model differs"


def test_control_characters_in_names_are_escaped() -> None:
    hostile = ModelSpec((TensorSpec("\x1b[2J", "F32", (2,)),))
    assert "\x1b" not in explain_differences(terms(), terms(hostile))


def test_an_empty_text_is_called_unset() -> None:
    shared = {"federate__shared_metrics": ["auc"]}
    found = explain_differences(
        terms(LARGE, **shared),
        terms(LARGE, **shared, federate__best_metric="auc", federate__greater_is_better=False),
    )
    assert found == "federate.best_metric is unset here and auc there"


def test_every_shared_key_names_a_term() -> None:
    for key, term in terms_by_key(Sections).items():
        kind = Terms
        for name in term.split("."):
            fields = {field.name: field.type for field in msgspec.structs.fields(kind)}
            assert name in fields, key
            kind = next(iter(get_args(fields[name])), fields[name])  # of an optional part
