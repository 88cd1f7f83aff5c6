"""A forward pass of any module is a sign of work."""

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
