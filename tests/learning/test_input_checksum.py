"""The checksum of test data depends on the samples alone."""

import copy
import io

import pytest
import torch
from torch import nn

from p2pfl_torrent.learning.input_checksum import InputChecksum

X = torch.arange(12.0).reshape(6, 2)


def checksum(model, call, batches):
    with (found := InputChecksum()).watching(model):
        for batch in batches:
            call(batch)
    call(X)  # does not count
    return found.samples, found.value


def saves_our_code(value):
    file = io.BytesIO()
    torch.save(value, file)
    return b"p2pfl_torrent" in file.getvalue()


def test_order_batches_and_the_way_of_calling_do_not_matter():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    whole = checksum(model, model, [X])
    assert whole[0] == 6
    assert checksum(model, lambda x: model(input=x), X.flip(0).split(4)) == whole
    assert checksum(model, model.forward, [X]) == whole
    assert checksum(model, model, [X + 1]) != whole


def test_inputs_that_cannot_be_read_are_not_counted():
    model = nn.Identity()
    assert checksum(model, model, ["text", torch.tensor(1), X.to("meta")]) == (0, 0)


def test_a_model_that_is_saved_or_copied_meanwhile_has_no_hook():
    model = nn.Sequential(nn.Linear(2, 1))
    with InputChecksum().watching(model):
        assert not saves_our_code([model, copy.deepcopy(model)])


@pytest.mark.slow  # imports torch's compiler
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's own imports
def test_a_compiled_model_is_read_and_compiled_once():
    plain = nn.Sequential(nn.Linear(2, 1))
    graphs = []
    model = torch.compile(plain, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    assert checksum(model, model, [X, X]) == checksum(plain, plain, [X, X])
    assert len(graphs) == 1
