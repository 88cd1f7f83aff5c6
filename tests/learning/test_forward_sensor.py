"""A forward pass of any module is a sign of work."""

import pytest
import torch

from p2pfl_torrent.learning.forward_sensor import ForwardSensor


def test_it_notices_a_forward_pass_once_and_leaves_no_hook():
    sensor, hooks = ForwardSensor(), torch.nn.modules.module._global_forward_pre_hooks
    assert not sensor.has_noticed_work()
    torch.nn.Linear(1, 1)(torch.ones(1))
    assert not hooks
    assert sensor.has_noticed_work()
    assert not sensor.has_noticed_work()
    sensor.stop()
    assert not hooks


@pytest.mark.slow  # imports torch's compiler
@pytest.mark.parametrize("compiled", ["function", "module"])
def test_it_notices_compiled_code_without_a_warning_or_another_compilation(compiled):
    model, graphs, sensor = torch.nn.Linear(1, 1), [], ForwardSensor()
    step = torch.compile(
        model if compiled == "module" else lambda x: model(x).sum(),
        backend=lambda graph, inputs: graphs.append(graph) or graph.forward,
    )
    step(torch.ones(1))
    for _ in range(2):
        assert not sensor.has_noticed_work()
        assert not sensor.has_noticed_work()
        step(torch.ones(1))
        assert sensor.has_noticed_work()
    assert len(graphs) == 1
