"""Recurrent layers as cuDNN has them: no backward pass in evaluation mode, and one storage."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl_torrent.learning.sample_gradients import SampleGradients
from p2pfl_torrent.learning.state import describe
from p2pfl_torrent.learning.weight_copies import not_optimized


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = nn.GRU(4, 8, num_layers=2, dropout=0.5, batch_first=True)
        self.head = nn.Linear(8, 2)

    def forward(self, x):
        return self.head(self.rnn(x)[0][:, -1])


@pytest.mark.parametrize("is_training", [False, True])
def test_gradients_of_samples_are_taken_in_training_mode_without_dropout(is_training):
    model = Tagger().eval()
    x = torch.randn(3, 5, 4)
    y = torch.arange(3) % 2
    weights = dict(model.named_parameters())
    expected = torch.autograd.grad(cross_entropy(model(x), y), list(weights.values()))
    modes = set()
    model.train(is_training).rnn.register_forward_hook(lambda rnn, *_: modes.add(rnn.training))
    samples = SampleGradients(model, cross_entropy, x, y)

    of_batch = samples.batch_gradients(weights, 3)
    [of_each] = samples.sample_gradients(weights, 3)

    assert modes == {True}
    assert (model.rnn.training, model.rnn.dropout) == (is_training, 0.5)
    for name, gradient in zip(weights, expected, strict=True):
        torch.testing.assert_close(of_batch[name], gradient)
        torch.testing.assert_close(of_each[name].mean(0), gradient)


def test_tensors_in_one_storage_keep_their_own_roles():
    flat = torch.randn(12)
    model = nn.Module()
    model.trained = nn.Parameter(flat[:3])
    model.forgotten = nn.Parameter(flat[3:6])
    model.frozen = nn.Parameter(flat[6:9], requires_grad=False)
    model.register_buffer("measured", flat[9:])
    model.register_buffer("view", flat[:2])

    spec = describe(model)

    assert (spec.frozen, spec.buffers) == ({"frozen"}, {"measured"})
    assert not_optimized([torch.optim.SGD([model.trained])], model, spec) == ["forgotten"]
