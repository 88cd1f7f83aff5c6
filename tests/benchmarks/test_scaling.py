"""The mode auto beside a server, on virtual time with CPU time charged."""

from dataclasses import astuple, replace

import pytest

from benchmarks.harness.cpu_costs import CpuCosts, measure_costs
from benchmarks.speed import scaling

FREE = CpuCosts(0.0, 0.0, 0.0, 0.0)
MODEL_BYTES = 18_000_000


@pytest.mark.thorough
def test_a_round_takes_as_long_as_links_and_arithmetic_need():
    slow = replace(FREE, source=5 / MODEL_BYTES)
    free, charged = (scaling.measure(4, MODEL_BYTES, costs, 128) for costs in (FREE, slow))

    assert free.complete
    assert free.models_equal
    assert free.seconds > 0.1 * MODEL_BYTES * 8 / 20e6  # a phone's download of the averages
    assert charged.seconds > free.seconds + 5


def test_the_server_sends_the_average_to_every_client():
    sending = 0.09 * MODEL_BYTES * 8 / 100e6

    assert 99 * sending < scaling.server_seconds(100, MODEL_BYTES, FREE) < 130 * sending


@pytest.mark.thorough
def test_costs_are_seconds_for_a_byte():
    assert all(abs(cost) < 1e-5 for cost in astuple(measure_costs()))


def test_a_single_device_is_refused(capsys):
    with pytest.raises(SystemExit):
        scaling.main(["--devices", "1"])

    assert "at least 2" in capsys.readouterr().err
