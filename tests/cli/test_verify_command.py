"""``verify`` accepts what the members have signed, and nothing else."""

import json
import os
import random
import tracemalloc
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.numpy import save

from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.core.model.shared_metrics import MetricTerms
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.record.earlier_runs import close_record
from p2pfl_torrent.core.record.record_file import VerificationError, seal
from p2pfl_torrent.peer.export.model_record import verify_files
from tests.core.record import signed_runs as run
from tests.core.record.signed_runs import IDENTITIES, MODEL, PEERS, RECORD, RUN
from tests.peer.sites import SECURE, Sites


def write(folder, model=MODEL, record=RECORD):
    paths = folder / "model.safetensors", folder / "model.record"
    for path, data in zip(paths, (model, record), strict=True):
        path.write_bytes(data)
    return paths


def changed_bytes(data, rng):
    at, length = rng.randrange(len(data)), rng.randrange(1, 70)
    return rng.choice(
        [
            data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :],
            data[:at] + data[at + length :],
            data[:at] + rng.randbytes(length) + data[at:],
        ]
    )


def changed_meaning(rng):
    """Return a model and contents with one change that needs another member's key."""
    weights, k = run.weights(3), rng.randrange(3)
    entry, signatures = RUN[k].entry, RUN[k].signatures
    one, others = signatures[-1], signatures[:-1]
    weights[rng.choice(sorted(weights))].reshape(-1).view("u4")[k % 2] ^= 1 << rng.randrange(32)
    usual = run.contents(MODEL)

    def with_entry(**changes):
        return MODEL, replace(usual, entries=(*RUN[:k], replace(RUN[k], **changes), *RUN[k + 1 :]))

    genesis = replace(run.GENESIS, terms=replace(run.GENESIS.terms, seed=rng.randrange(1, 99)))
    return rng.choice(
        [
            (save(weights), run.contents(save(weights))),
            (MODEL, replace(usual, round=rng.choice([0, 1, 2, 4]))),
            (MODEL, replace(usual, genesis=genesis.encode())),
            (MODEL, replace(usual, names={"w": "w", "tied": "tied"})),
            with_entry(entry=replace(entry, round=rng.randrange(4, 99))),
            with_entry(entry=replace(entry, counted=entry.counted[1:])),
            with_entry(entry=replace(entry, counted=(*entry.counted, PEERS[3]))),
            with_entry(entry=replace(entry, start_hash=rng.randbytes(32))),
            with_entry(entry=replace(entry, metrics=(("loss", rng.random()),))),
            with_entry(signatures=(*others, replace(one, signer=PEERS[3]))),
            with_entry(signatures=(*others, replace(one, name="another"))),
        ]
    )


def removed(rng):
    """Return contents without one round, or without one signature."""
    entries, k = list(RUN), rng.randrange(3)
    entries[k : k + 1] = rng.choice([[], [replace(RUN[k], signatures=RUN[k].signatures[:-1])]])
    return run.contents(MODEL, entries)


@pytest.mark.slow
def test_none_of_a_thousand_changes_is_accepted(tmp_path):
    for seed in range(1000):
        rng, model, record = random.Random(seed), MODEL, RECORD
        if seed % 4 == 0:
            model = changed_bytes(MODEL, rng)
        elif seed % 4 == 1:
            record = changed_bytes(RECORD, rng)
        elif seed % 4 == 2:  # by the exporting member, which seals it again
            model, contents = changed_meaning(rng)
            record = seal(contents, PEERS[0], IDENTITIES[0].sign)
        else:  # by somebody else, who keeps the seal or makes one
            sign = rng.choice([IDENTITIES[3].sign, lambda _: RECORD[-64:]])
            record = seal(removed(rng), rng.choice([PEERS[0], PEERS[3]]), sign)
        with pytest.raises(VerificationError):
            verify_files(*write(tmp_path, model, record))


@pytest.mark.parametrize("prefix", ["", "net."])
@pytest.mark.parametrize(
    ("values", "names"),
    [
        ({"a.w": 2, "b.w": 1, "c.w": 1}, {"a.w": "b.w", "b.w": "a.w", "c.w": "c.w"}),
        ({"a.w": 1, "b.w": 9, "c.w": 1, "x": 2}, {"a.w": "a.w", "x": "b.w", "c.w": "c.w"}),
        ({"a.w": 1, "b.w": 2, "c.w": 9}, {"a.w": "a.w", "b.w": "b.w"}),
    ],
    ids=["swapped", "displaced", "untied"],
)
def test_the_exporter_cannot_put_other_values_under_a_name(tmp_path, prefix, values, names):
    a, b, c = (f"{prefix}{name}.w" for name in "abc")
    spec = ModelSpec((TensorSpec(a, "F32", (1,)), TensorSpec(b, "F32", (1,))), ((c, a),))
    signed_hash = model_hash(spec, {a: np.float32([1]), b: np.float32([2])})
    entries = [run.signed(replace(run.entry(3), weights_hash=signed_hash), 0, 1, 2)]

    def verify(values, names):
        model = save({name: np.float32([value]) for name, value in values.items()})
        contents = replace(
            run.contents(model, entries),
            tensors=spec.tensors,
            aliases=spec.aliases,
            names={name: prefix + in_swarm for name, in_swarm in names.items()},
        )
        return verify_files(*write(tmp_path, model, seal(contents, PEERS[0], IDENTITIES[0].sign)))

    honest = {"a.w": 1, "b.w": 2, "c.w": 1}
    assert verify(honest | {"frozen": 5}, {name: name for name in honest}).confirmed_by
    with pytest.raises(VerificationError, match="is not the swarm's tensor"):
        verify(values, names)


@pytest.mark.parametrize(
    ("names", "is_honest"),
    [
        ({"fc.w": "fc.w", "block.fc.w": "block.fc.w"}, True),
        ({"fc.w": "net.fc.w", "net.fc.w": "net.net.fc.w"}, True),
        ({"fc.w": "fc.default.w", "block.fc.w": "block.fc.default.w"}, True),
        ({"fc.w": "block.fc.w", "block.fc.w": "fc.w"}, False),
        ({"fc.w": "net.block.fc.w", "block.fc.w": "net.fc.w"}, False),
        ({"fc.w": "block.fc.default.w", "block.fc.w": "fc.default.w"}, False),
        ({"fc.w": "block.fc.w", "w": "fc.w"}, False),
    ],
)
def test_a_name_that_is_part_of_another_cannot_take_its_values(tmp_path, names, is_honest):
    spec = ModelSpec(tuple(TensorSpec(name, "F32", (1,)) for name in names.values()))
    arrays = {name: np.float32([k]) for k, name in enumerate(names.values())}
    entry = replace(run.entry(3), weights_hash=model_hash(spec, arrays))
    model = save({name: arrays[source] for name, source in names.items()})
    contents = run.contents(model, [run.signed(entry, 0, 1)])
    contents = replace(contents, tensors=spec.tensors, aliases=(), names=names)
    files = write(tmp_path, model, seal(contents, PEERS[0], IDENTITIES[0].sign))
    if is_honest:
        assert verify_files(*files).renamed == {a: b for a, b in names.items() if a != b}
    else:
        with pytest.raises(VerificationError, match="is not the swarm's tensor"):
            verify_files(*files)


@pytest.fixture
def describe(tmp_path, monkeypatch, capsys):
    """Return a function that signs entries with another genesis, and returns what verify prints."""

    def describe(entries, previous=None, earlier=None, **terms):
        genesis = replace(run.GENESIS, terms=replace(run.GENESIS.terms, **terms), previous=previous)
        monkeypatch.setattr(run, "GENESIS", genesis)
        contents = run.contents(MODEL, [run.signed(*each) for each in entries])
        record = seal(replace(contents, earlier=earlier), PEERS[0], IDENTITIES[0].sign)
        assert main(["verify", str(write(tmp_path, record=record)[0])]) == 0
        return capsys.readouterr().out

    return describe


def test_an_update_in_a_neighbours_model_is_listed(describe):
    neighbours = replace(run.entry(2, (1, 2)), model_hash=bytes(32))
    out = describe([(run.entry(2, (0, 1)), 0), (neighbours, 1), (run.entry(3, (0, 1)), 0)])
    assert f"{PEERS[2]}  has not signed it; counted at other sites in round 2" in out


@pytest.mark.parametrize("rule", ["krum", "fedmedian", "registered"])
def test_no_update_is_said_to_count_if_the_rule_may_leave_it_out(describe, rule):
    out = describe([(run.entry(3), 0)], aggregator=rule)
    assert "confirms it; was considered in round 3" in out


def test_a_model_has_the_score_of_the_round_after_it(describe):
    metrics, entries = MetricTerms(("loss",), "loss", False, 0), [(run.entry(k), 0) for k in (3, 4)]
    assert "Score of this model: loss 0.25." in describe(entries, metrics=metrics)
    assert "before this model was averaged: loss 0.3333." in describe(entries[:1], metrics=metrics)


@pytest.mark.parametrize("fault", ["none", "left out", "shortened", "false signature"])
def test_an_earlier_run_is_shown_only_from_its_valid_record(describe, fault):
    entries = [replace(RUN[0], entry=run.entry(3))] if fault == "false signature" else RUN
    link, data = close_record(run.GENESIS, entries, 3, run.hash_of(3))
    if fault == "shortened":
        _, data = close_record(run.GENESIS, RUN[1:], 3, run.hash_of(3))
    out = describe([(run.entry(3, (0,)), 0)], link, () if fault == "left out" else (data,))
    assert (PEERS[2] in out) == (fault == "none")
    assert ("according to the site" if fault == "none" else "continues 1 earlier run") in out


def test_it_says_who_confirms_the_model_and_who_has_another(tmp_path, capsys):
    other = replace(run.entry(3), model_hash=bytes(32), weights_hash=bytes(32))
    contents = run.contents(MODEL, [*RUN[:2], run.signed(run.entry(3), 0, 1), run.signed(other, 2)])
    model, _ = write(tmp_path, record=seal(contents, PEERS[0], IDENTITIES[0].sign))
    assert main(["verify", str(model)]) == 0
    out = capsys.readouterr().out
    assert "after 3 rounds. It is confirmed by 2 of 3 sites." in out
    assert f"a  {PEERS[0]}  confirms it; counted in rounds 1-3" in out
    assert f"c  {PEERS[2]}  has signed another model; counted in rounds 1 and 3" in out
    assert main(["verify", str(model), "--site", PEERS[0], "--site", PEERS[1]]) == 0
    for site, text in ((PEERS[2], "no signature of this model"), (PEERS[1], "which is no --site")):
        assert main(["verify", str(model), "--site", site]) == 1
        assert text in capsys.readouterr().err
    for record, text in ((model, "is no record"), (tmp_path / "none", "cannot be read")):
        assert main(["verify", str(model), str(record)]) == 1
        assert text in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("renamed.safetensors", "give that as the second argument"),
        ("model.record", "give the model first"),
        ("model.record model.safetensors", "give the model first"),
        (".", "is a directory: write a model with `p2pfl-torrent export"),
        ("modle.safetensors", "There is no file modle.safetensors"),
        ("model.safetensors --site a", "'a' is not a PeerId"),
        (f"model.safetensors --site {PEERS[0][:-2]}", "is not a PeerId"),
    ],
)
def test_wrong_arguments_get_advice_that_helps(tmp_path, monkeypatch, capsys, arguments, advice):
    monkeypatch.chdir(tmp_path)
    write(tmp_path)
    (tmp_path / "renamed.safetensors").write_bytes(MODEL)
    assert main(["verify", *arguments.split()]) == 1
    assert advice in capsys.readouterr().err


def exported(sites, number, capsys, *options):
    model = str(sites.folder / f"{number}.safetensors")
    assert main(["export", str(sites.state_dir(number)), model, *options]) == 0
    if "no signed record" in (out := capsys.readouterr().out):
        return out
    assert main(["verify", model, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


class Tied(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)
        self.last.weight = self.first.weight


LARGER_STATE = {"federate": {"aggregator": "fedadam", "shared_metrics": ["loss"]}}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings",
    [{"federate": {"mode": "auto"}}, SECURE, LARGER_STATE],
    ids=["auto", "masked", "adam"],
)
async def test_all_sites_export_the_same_record(tmp_path, capsys, settings):
    sites = Sites(tmp_path, 3, settings)
    names = dict(zip(sites.ids, "abc", strict=True))
    config = {"swarm": {"sites": {name: peer for peer, name in names.items()}}}
    first, *_ = await sites.run(Tied(), changes=lambda _: config)
    found = [exported(sites, number, capsys) for number in range(3)]
    assert len({each["record_id"] for each in found}) == 1
    assert (found[0]["sites"], found[0]["confirmed_by"]) == (names, sorted(names))
    hashes = [found[0]["genesis"]["initial_hash"], *(r.model_hash for r in first.reports.values())]
    for round, start, end in zip(found[0]["rounds"], hashes[:2], hashes[1:], strict=True):
        assert (round["start_hash"], round["model_hash"]) == (start, end)
        assert round["counted"] == round["signers"] == sorted(names)
    (sites.folder / "0.safetensors").unlink()
    assert "a part of it" in exported(sites, 0, capsys, "--prefix", "first")


@pytest.mark.thorough
async def test_a_run_without_a_record_gets_one_from_the_next_start_on(tmp_path, capsys):
    sites = Sites(tmp_path, 2)
    await sites.run(Tied())
    for number in range(2):
        (sites.state_dir(number) / "record.log").unlink()
    assert "has not signed round 2" in exported(sites, 0, capsys)
    await sites.run(Tied(), changes=lambda k: {"federate": {"total_round_num": 3}})
    found = exported(sites, 0, capsys)
    assert found["total_rounds"] == 3
    rounds = found["rounds"]
    assert [(r["round"], len(r["counted"]), len(r["signers"])) for r in rounds] == [
        (2, 0, 2),
        (3, 2, 2),
    ]


@pytest.mark.parametrize("sentence", ["is not the file", "is no record"])
def test_a_large_wrong_file_is_not_loaded(tmp_path, sentence):
    model, record = write(tmp_path)
    os.truncate(model, 1 << 26)
    tracemalloc.start()
    try:
        with pytest.raises(VerificationError, match=sentence):
            verify_files(model, model if sentence == "is no record" else record)
        assert tracemalloc.get_traced_memory()[1] < 1 << 25
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("error", "advice"), [(MemoryError(), "memory"), (PermissionError(13, "Denied", "a"), "chown")]
)
def test_a_limit_of_the_machine_is_not_called_a_bug(tmp_path, monkeypatch, capsys, error, advice):
    monkeypatch.setattr(
        "p2pfl_torrent.peer.export.model_record.deserialize", Mock(side_effect=error)
    )
    assert main(["verify", str(write(tmp_path)[0])]) == 1
    assert advice in capsys.readouterr().err
