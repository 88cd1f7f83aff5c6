"""The comparison of modes and codecs on virtual links."""

import json

import pytest

from benchmarks import codings


@pytest.mark.thorough
def test_progressive_updates_are_the_fastest_between_hospitals(capsys):
    assert codings.main(["--factor", "256", "--json", "-"]) == 0

    swarm, plain, layered = json.loads(capsys.readouterr().out)["rows"]
    assert swarm["seconds"] > 4 * 45 / 4 * 8 / 30  # four updates of a quarter of the size
    assert layered["seconds"] < min(swarm["seconds"], plain["seconds"]) / 2
    assert layered["depth"] < 0.2
    assert all(row["models_equal"] for row in (swarm, plain, layered))


def test_a_single_round_is_refused(capsys):
    with pytest.raises(SystemExit):
        codings.main(["--rounds", "1"])

    assert "at least 2" in capsys.readouterr().err
