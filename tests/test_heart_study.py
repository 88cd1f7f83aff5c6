"""The heart study of examples/study.py, on made-up records in the hospitals' format."""

import runpy
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import Queue

import numpy as np
import pandas as pd
import pytest

import p2pfl_torrent
from tests.test_examples import EXAMPLES


@pytest.fixture(scope="module")
def study():
    return runpy.run_path(str(EXAMPLES / "study.py"))


def write_hospital(study, folder, number):
    """Write a file whose first record is incomplete. The third hospital has only ill patients."""
    rng = np.random.default_rng(number)
    columns = {name: study["CODES"].get(name, range(30, 80)) for name in study["COLUMNS"]}
    table = pd.DataFrame({name: rng.choice(codes, 30) for name, codes in columns.items()}) * 1.0
    table["num"] = table["num"].clip(lower=int(number == 2))
    table.loc[0, "chol"] = table.loc[1, "thal"] = np.nan
    path = folder / f"processed.{study['HOSPITALS'][number]}.data"
    table.to_csv(path, header=False, index=False, na_rep="?")
    return path, table[1:]


def test_a_file_from_a_spreadsheet_is_read_alike_and_a_wrong_cell_is_named(study, tmp_path):
    path, _ = write_hospital(study, tmp_path, 0)
    text, read = path.read_text(), study["read_hospital"]
    expected, header = read(path).to_numpy(), ";".join(study["COLUMNS"])
    path.write_text(f"{header}\n{text}".replace(",", ";").replace("\n", ";\n\n"), "utf-16")
    assert np.array_equal(read(path), expected)
    path.write_text(f"about {text}")
    with pytest.raises(ValueError, match=r"line 1 has 'about .*' for age"):
        read(path)


@pytest.mark.first_level
@pytest.mark.slow
def test_four_hospitals_print_the_pooled_statistics(study, tmp_path, monkeypatch, capsys):
    pooled = pd.concat(write_hospital(study, tmp_path, number)[1] for number in range(4))
    addresses, short = Queue(), [{"federate.total_round_num": 1, "federate.join_timeout": 60}]
    for name in ("agree", "join"):
        quiet = partial(getattr(p2pfl_torrent, name), on_address=addresses.put, show_progress=False)
        monkeypatch.setattr(p2pfl_torrent, name, quiet)
    monkeypatch.chdir(tmp_path)
    with ThreadPoolExecutor(4) as pool:
        start = partial(pool.submit, study["heart_study"], files=short, folder=tmp_path)
        first, address = start(1, []), addresses.get(timeout=60)
        for site in [first, *(start(number, [address]) for number in (2, 3, 4))]:
            site.result()
    printed, age = capsys.readouterr().out, pooled["age"]
    assert printed.count(f"116 patients at 4 hospitals, {(pooled['num'] > 0).sum()} of them") == 4
    assert printed.count(f"age: mean {age.mean():.6f}, deviation {age.std():.6f}") == 4
    assert printed.count("final model: accuracy") == 4
