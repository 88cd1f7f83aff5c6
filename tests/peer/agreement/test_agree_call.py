"""``agree`` as programs call it, on real threads and sockets."""

import os
import signal
import socket
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date
from decimal import Decimal
from queue import Queue
from urllib.request import urlopen

import numpy as np
import pandas as pd
import pytest
import torch

from p2pfl_torrent import ConfigError, P2PFLWarning, SumError, agree, attach, join
from p2pfl_torrent.peer.agreement.site_input import SiteInput

ALONE = {"bittorrent__enable": False, "show_progress": False}
QUIET = {"show_progress": False, "federate__join_timeout": 60}


def at_two_sites(program):
    """Call ``program(number, options)`` in two threads; the second gets the first's address."""
    addresses = Queue()
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(program, 0, {"on_address": addresses.put, **QUIET})
        second = pool.submit(program, 1, {"address": addresses.get(timeout=60), **QUIET})
        return first.result(), second.result()


def test_one_address_serves_both_steps_without_a_state_directory():
    frames = [
        pd.DataFrame({"b": [1, 2], "a": [5.0, None], "same": 7, "who": "Ann", "y": [0, 1]}),
        pd.DataFrame({"same": 7, "a": [9, 7], "b": [3, 6], "y": [1, 2]}).convert_dtypes(),
    ]

    def program(number, options):
        frame = frames[number]
        sums = {"n": len(frame), "t": torch.ones(2)}
        common = agree(names={"y": frame.y}, sums=sums, table=frame, label="y", **options)
        model = torch.nn.Linear(len(common.columns), len(common.names["y"]))
        steps = {"total_steps": 2, "steps_per_round": 1}
        site = attach(model, config=common.config, num_samples=2, show_progress=False, **steps)
        assert site.peer.peer_id in common.members
        assert site.peer.config.federate.total_round_num == 2
        while not site.is_finished:
            model.weight.data += 0.01 * (1 + number)
            site.step()
        return common, model.weight

    with pytest.warns(P2PFLWarning, match="columns in another order"):
        (one, weight), (other, other_weight) = at_two_sites(program)
    assert weight.equal(other_weight)
    both = pd.concat(frames)[one.columns].astype(float)
    for common in (one, other):
        assert common.names == {"y": [0, 1, 2]}
        assert (common.sums["n"], common.sums["t"].tolist()) == (4, [2, 2])
        assert common.columns == one.columns
        assert common.count.tolist() == both.count().tolist()
        assert common.mean == pytest.approx(both.mean().to_numpy())
        assert common.deviation == pytest.approx(both.std(ddof=0).replace(0, 1).to_numpy())


@pytest.mark.slow
def test_a_large_vocabulary_is_united_and_a_restart_needs_no_other_site(tmp_path):
    words = [f"wörd-{number:06}" for number in range(150_000)]

    def program(number, options):
        own = set(words[50_000 * number :][:100_000])
        return agree(names={"words": own}, storage__state_dir=tmp_path / str(number), **options)

    for common in (*at_two_sites(program), program(1, QUIET)):
        assert common.names["words"] == words


def test_names_are_compared_by_their_meaning():
    names = {
        "mixed": ["e\u0301", "é", 10, 2.0, np.int8(2), 0.5, None, np.nan, pd.NA],
        "tensor": torch.tensor([3, 1, 3]),
    }
    assert agree(names=names, **ALONE).names == {"mixed": [0.5, 2, 10, "é"], "tensor": [1, 3]}


@pytest.mark.parametrize(
    "table",
    [
        [[1, 2], [3, None]],
        torch.tensor([[1, 2], [3, np.nan]], dtype=torch.bfloat16),
        np.ma.masked_equal([[1, 2], [3, -9]], -9),
        np.array([(1, 2, "x"), (3, np.nan, "y")], "i4,f4,U1"),
        {"b": [1, 3], "a": [2, None], "day": np.zeros(2, "M8[ns]")},
    ],
)
def test_a_table_needs_no_pandas(table):
    common = agree(table=table, **ALONE)
    assert (common.count.tolist(), common.mean.tolist()) == ([2, 1], [2, 2])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "nothing to agree on"),
        ({"names": ["cat"]}, "pass a dictionary"),
        ({"names": {"c": "cat"}}, "pass a list"),
        ({"names": {"c": [["cat"]]}}, "a name must be"),
        ({"names": {"c": ["\udc80"]}}, "valid Unicode"),
        ({"names": {"c": (f"{n:9000}" for n in range(900))}}, "leave out the rare ones"),
        ({"sums": {"n": np.inf}}, "finite values"),
        ({"sums": {"n": np.zeros(300_001)}}, "peer.sum"),
        ({"table": {"a": [1], "b": [1, 2]}}, "equally long"),
        ({"table": "data.csv"}, "must be a data frame"),
        ({"table": {"a": ["1", "?"]}}, "no numeric column"),
        ({"table": {"a": [1, np.inf]}}, "'a' has values up to inf"),
        ({"table": np.zeros((1, 30_001))}, "at most 30,000 columns"),
        ({"table": pd.DataFrame([[1, 2]], columns=["a", "a"])}, "same name"),
        ({"table": {"a": [1]}, "label": [0]}, "the name of a column"),
        ({"names": {}, "same": {}}, "agree takes no same="),
        ({"name": {}}, "did you mean names="),
        ({"address": "swarm.yaml"}, "files as config="),
        ({"names": {}, "privacy__clip_norm": 1, "privacy__noise_multiplier": 1}, "epsilon"),
    ],
)
def test_wrong_input_is_refused_before_the_site_listens(arguments, message):
    with pytest.raises((ConfigError, SumError), match=message):
        agree(**arguments, on_address=pytest.fail, **QUIET)


def test_every_shared_column_of_a_usual_table_is_named():
    table = {f"column {number}": [1] for number in range(49)} | {"patient_id": [1]}
    assert "'patient_id'" in SiteInput(None, None, table, None).describe(is_masked=False)


def test_a_state_directory_or_noise_that_only_the_run_gets_is_noticed(tmp_path):
    common, _ = at_two_sites(lambda _, options: agree(sums={"n": 1}, **options))
    model = torch.nn.Linear(2, 2)
    with pytest.raises(ConfigError, match="give that key to agree"):
        join(model, config=common.config, storage__state_dir=tmp_path, **ALONE)
    noise = {"privacy__clip_norm": 1, "privacy__noise_multiplier": 1}
    with (
        pytest.warns(P2PFLWarning) as caught,
        join(model, config=common.config, **noise, **ALONE),
    ):
        pass
    assert any("exact names and sums" in str(each.message) for each in caught)


def test_a_stored_result_holds_without_a_network_and_at_further_ranks(tmp_path, monkeypatch):
    names = ["a  b", "a b"]

    def program(number, options):
        folder = {"storage__state_dir": tmp_path / str(number)}
        return agree(names={"c": [names[number]]}, **folder | options)

    later = {"storage__previous_dir": tmp_path / "0", "storage__state_dir": tmp_path / "next"}
    with pytest.warns(P2PFLWarning, match="'a  b' and 'a b'"):
        at_two_sites(program)
    with pytest.warns(P2PFLWarning, match="case, spaces or type"):
        assert program(0, ALONE | later).names == {"c": names}
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert agree(names=None, **later).names == {"c": names}


@pytest.mark.parametrize("variable", ["LOCAL_RANK", "SLURM_PROCID"])
def test_a_rank_without_its_group_is_no_further_site(monkeypatch, variable):
    monkeypatch.setenv(variable, "1")
    with pytest.raises(ConfigError, match="init_process_group before agree"):
        agree(sums={"n": 1}, on_address=pytest.fail, **QUIET)


def test_ctrl_c_ends_the_wait_and_a_restart_has_the_same_address(tmp_path):
    addresses = []

    def interrupt(address):
        addresses.append(address)
        os.kill(os.getpid(), signal.SIGINT)

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            agree(sums={"n": 1}, on_address=interrupt, storage__state_dir=tmp_path, **QUIET)
    assert addresses[0] == addresses[1]


def test_each_site_gets_booleans_or_numbers_as_it_has_passed_them():
    columns = [pd.Series([True, None, False], dtype="boolean"), pd.Series([1, None, 0])]

    def program(number, options):
        table = pd.get_dummies(columns[number])
        common = agree(names={"smokes": columns[number]}, table=table, **options)
        assert pd.Index(common.names["smokes"]).get_indexer(columns[number]).tolist() == [1, -1, 0]
        return repr(common.names["smokes"]), repr(common.columns)

    assert at_two_sites(program) == (("[False, True]",) * 2, ("[0, 1]",) * 2)
    as_booleans, as_numbers = (SiteInput({"smokes": each}, None, None, None) for each in columns)
    assert as_booleans.fingerprint(bytes, b"") == as_numbers.fingerprint(bytes, b"")


def test_sites_that_share_no_name_are_warned():
    codes = [[428.0], ["428.0", "V45.81"]]
    with pytest.warns(P2PFLWarning, match=r"In 'code', a site shares no name.* 428,.* '428\.0'"):
        one, _ = at_two_sites(lambda site, options: agree(names={"code": codes[site]}, **options))
    assert one.names == {"code": [428, "428.0", "V45.81"]}


def test_an_unknown_label_lists_the_columns():
    with pytest.raises(SumError, match="Its columns are 'Outcome', 'age'"):
        agree(table={"age": [1], "Outcome": ["ill"]}, label="outcome", **ALONE)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["pandas", "pyarrow", "polars", "datasets"])
def test_all_libraries_give_one_result_and_convert_no_texts(library):
    arrow = pytest.importorskip("pyarrow")
    module = pytest.importorskip(library)
    cells = {
        "age": [None, 40, 60],
        "smokes": [True, None, False],
        "dose": [Decimal("1.5"), None, Decimal("2.5")],
        "empty": [None] * 3,
        "born": [None, date(1980, 1, 1), date(1960, 1, 1)],
        "tokens": [[1, 2]] * 3,
        "address": [{"zip": 1, "house": 2}] * 3,
        "outcome": [None, "ill", "well"],
    }
    cells = {name: column * 100 for name, column in cells.items()}
    cells["note"] = ["x" * 100_000] + ["short"] * 299
    table = arrow.table(cells | {"stage": arrow.array([3, None, 5] * 100).dictionary_encode()})
    table = {
        "pandas": table.to_pandas,
        "pyarrow": lambda: table,
        "polars": lambda: module.from_arrow(table),
        "datasets": lambda: module.Dataset(table),
    }[library]()

    tracemalloc.start()
    try:
        common = agree(names={"smokes": table["smokes"]}, table=table, label="outcome", **ALONE)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 30e6  # as an array of texts, the notes have 120 MB
    assert repr(common.names) == "{'smokes': [False, True]}"
    assert common.columns == ["age", "smokes", "dose", "empty", "stage"]
    assert common.count.tolist() == [200, 200, 200, 0, 200]
    assert common.mean.tolist() == [50, 0.5, 2, 0, 4]


def test_a_site_is_warned_if_its_texts_differ_from_the_returned_ones():
    towns = [["Zu\u0308rich", "Bern"], ["Z\u00fcrich", "Bern"]]
    with pytest.warns(P2PFLWarning, match="texts in 'town' that are not in .* NFC") as warned:
        one, _ = at_two_sites(lambda site, options: agree(names={"town": towns[site]}, **options))
    assert len(warned) == 1
    assert one.names == {"town": ["Bern", "Z\u00fcrich"]}


def test_metrics_are_served_while_a_site_waits_in_agree():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def program(number, options):
        if number == 0:
            return agree(names={"y": [0]}, metrics__prometheus_port=port, **options)
        deadline = time.monotonic() + 30
        page = ""
        while not page and time.monotonic() < deadline:
            with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
                page = answer.read().decode()
        agree(names={"y": [0]}, **options)
        return page

    assert "p2pfl_torrent_round 0.0" in at_two_sites(program)[1]
