"""A next run begins with all of the previous run's model, also with what it freezes."""

import secrets
import socket

import pytest
from torch import nn
from torch.optim import SGD

from p2pfl_torrent import join
from tests.integrations.entry_points import at_two_sites, descend, network, values

NOBODY = "12D3KooWAthmGJpSHyeqR2dBLEc5xEawKfH8hmA3V7NxtL1H8ut3"


def run(folder, name, previous="", *, frozen=(), newcomer=None, **keys):
    """Return each site's layers after two rounds. Each adds 2, and the last layer is a base."""

    def program(number, options):
        model = network().append(nn.Linear(1, 1).requires_grad_(False))
        for parameter in model[2].parameters():
            parameter.fill_(-1)
        for layer in frozen:
            model[layer].requires_grad_(False)
        options = options | {"state_dir": folder / f"{name}-{number}", "swarm__name": name}
        if number == newcomer:
            options["swarm__newcomer"] = True
        elif previous:
            options["storage__previous_dir"] = str(folder / f"{previous}-{number}")
        with join(model, **options) as peer:
            for _ in peer.rounds():
                descend(model, SGD(model.parameters(), lr=1), -1 - 2 * number)
                peer.exchange(1)
            sent = {tensor.name[0] for tensor in peer.schedule_link._parts.model.spec.tensors}
        return [values(layer) for layer in model], "".join(sorted(sent))

    return at_two_sites(program, **{"rounds": 2, **keys})


@pytest.mark.parametrize("newcomer", [1, pytest.param(None, marks=pytest.mark.thorough)])
def test_a_trained_layer_that_is_frozen_now_keeps_its_training(tmp_path, newcomer):
    run(tmp_path, "first")
    second = {"frozen": [0], "newcomer": newcomer}
    assert run(tmp_path, "second", "first", **second) == [([{5}, {9}, {-1}], "01")] * 2
    assert run(tmp_path, "second", "first", **second, rounds=3) == [([{5}, {11}, {-1}], "01")] * 2
    assert run(tmp_path, "third", "second", frozen=[0]) == [([{5}, {15}, {-1}], "01")] * 2


@pytest.mark.slow
def test_a_newcomer_may_be_the_first_to_start(tmp_path):
    run(tmp_path, "first")
    with socket.socket() as unused:  # the other site does not listen there
        unused.bind(("127.0.0.1", 0))
        address = f"/ip4/127.0.0.1/tcp/{unused.getsockname()[1]}/p2p/{NOBODY}"
        keys = {"address": address, "security__secret": secrets.token_urlsafe()}
        second = run(tmp_path, "second", "first", frozen=[0], newcomer=0, **keys)
    assert second == [([{5}, {9}, {-1}], "01")] * 2


@pytest.mark.thorough
def test_a_base_that_was_only_sent_along_need_not_travel_again(tmp_path):
    run(tmp_path, "first", chunk__frozen="send")
    assert run(tmp_path, "second", "first", frozen=[0]) == [([{5}, {9}, {-1}], "01")] * 2
